/* Gives sockets the limits of macOS. It is preloaded, so they also apply to libuv and gRPC. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <netinet/in.h>
#include <stddef.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>

enum { PATH_BYTES = 103, BACKLOG = 128, BUFFER_BYTES = 8192 };
#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static int is_refused(const struct sockaddr *address, socklen_t size) {
    size_t before = offsetof(struct sockaddr_un, sun_path);
    if (!address || address->sa_family != AF_UNIX || size <= before) return 0;
    size_t length = strnlen(((const struct sockaddr_un *)address)->sun_path, size - before);
    if (length > 0 && length <= PATH_BYTES) return 0;
    errno = length ? ENAMETOOLONG : ENOENT; /* There are no abstract names. */
    return 1;
}

static int option(int file, int name) {
    int value = 0;
    socklen_t size = sizeof value;
    getsockopt(file, SOL_SOCKET, name, &value, &size);
    return value;
}

static int with_buffer(int file, int bytes) {
    int half = bytes / 2; /* Linux doubles it. */
    if (file >= 0 && option(file, SO_DOMAIN) == AF_UNIX) setsockopt(file, SOL_SOCKET, SO_SNDBUF, &half, sizeof half);
    return file;
}

int socket(int family, int type, int protocol) { return with_buffer(REAL(socket)(family, type, protocol), BUFFER_BYTES); }

int accept4(int file, __SOCKADDR_ARG address, socklen_t *size, int flags) {
    int inherited = option(file, SO_SNDBUF);
    return with_buffer(REAL(accept4)(file, address, size, flags), inherited);
}

int listen(int file, int backlog) { return REAL(listen)(file, backlog > BACKLOG ? BACKLOG : backlog); }

int bind(int file, __CONST_SOCKADDR_ARG address, socklen_t size) {
    if (address.__sockaddr__ && address.__sockaddr__->sa_family == AF_INET) {
        in_addr_t host = ntohl(address.__sockaddr_in__->sin_addr.s_addr);
        if (host >> 24 == 127 && host != INADDR_LOOPBACK) { /* The loopback interface has only one address. */
            errno = EADDRNOTAVAIL;
            return -1;
        }
    }
    return is_refused(address.__sockaddr__, size) ? -1 : REAL(bind)(file, address, size);
}

int connect(int file, __CONST_SOCKADDR_ARG address, socklen_t size) {
    if (is_refused(address.__sockaddr__, size)) return -1;
    int result = REAL(connect)(file, address, size);
    if (result && errno == EAGAIN && address.__sockaddr__->sa_family == AF_UNIX)
        errno = ECONNREFUSED; /* A full backlog looks as if nothing were listening. */
    return result;
}
