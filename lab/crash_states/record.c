/* A preloaded library that appends each file operation of a process and its children to the file RECORD_TO.
   Files are identified by inode, so renames, hard links and /proc/self/fd paths need no special care.
   lab/crash_states/trace.py reads the format. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
#define ALIAS(name, of) __asm__(".globl " #name "\n.set " #name ", " #of)

enum kind { CREATE, MKDIR, LINK, UNLINK, RENAME, WRITE, RESIZE, SYNC, SYNCED };

struct header {
    uint64_t kind;
    uint64_t file;
    uint64_t directory;     /* the directory of a name */
    uint64_t old_directory; /* the directory that a rename takes the file from */
    uint64_t offset;        /* the start of a write, or the new size */
    uint64_t thread;        /* pairs SYNC with SYNCED */
    uint64_t data_size;
};

static const int SYNC_US = 2000; /* The store syncs differently on a disk that is not instantaneous. */
static char trace_path[PATH_MAX];
static dev_t trace_device;

__attribute__((constructor)) static void start(void) {
    const char *path = getenv("RECORD_TO");
    struct stat status;
    if (path && stat(path, &status) == 0) {
        snprintf(trace_path, sizeof trace_path, "%s", path);
        trace_device = status.st_dev;
    }
}

/* Opens and locks the trace. The lock gives the operations of all threads and processes one order. */
static int lock_trace(void) {
    int trace = syscall(SYS_openat, AT_FDCWD, trace_path, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (trace < 0) return -1;
    while (flock(trace, LOCK_EX) != 0 && errno == EINTR) continue;
    return trace;
}

static void unlock_trace(int trace) {
    if (trace < 0) return;
    int error = errno;
    flock(trace, LOCK_UN); /* Closing is not enough, because a fork may have inherited the descriptor. */
    close(trace);
    errno = error;
}

/* Returns the inode of a file or directory on the trace's file system, and otherwise 0. */
static uint64_t inode_at(int at, const char *path) {
    struct stat status;
    int error = errno;
    int failed = fstatat(at, path, &status, AT_EMPTY_PATH);
    errno = error;
    if (failed || status.st_dev != trace_device) return 0;
    return S_ISREG(status.st_mode) || S_ISDIR(status.st_mode) ? status.st_ino : 0;
}

static uint64_t inode_of(int fd) {
    return inode_at(fd, "");
}

static uint64_t parent_at(int at, const char *path) {
    return inode_at(at, dirname(strdupa(path)));
}

static void record(int trace, struct header header, const void *data) {
    if (trace < 0 || !header.file) return;
    struct iovec parts[] = {{&header, sizeof header}, {(void *)data, header.data_size}};
    syscall(SYS_writev, trace, parts, 2);
}

static void record_name(int trace, enum kind kind, uint64_t file, int at, const char *path) {
    const char *name = basename(strdupa(path));
    struct header header = {kind, file, .directory = parent_at(at, path), .data_size = strlen(name)};
    record(trace, header, name);
}

static void record_write(int trace, uint64_t file, off_t offset, const void *data, size_t size) {
    struct header header = {WRITE, file, .offset = offset, .data_size = size};
    record(trace, header, data);
}

static void record_resize(int trace, uint64_t file, off_t size) {
    struct header header = {RESIZE, file, .offset = size};
    record(trace, header, "");
}

static void record_sync(enum kind kind, int fd) {
    struct header header = {kind, inode_of(fd), .thread = syscall(SYS_gettid)};
    int trace = lock_trace();
    record(trace, header, "");
    unlock_trace(trace);
}

/* Names */

static int open_and_record(int at, const char *path, int flags, va_list more) {
    int has_mode = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE;
    int mode = has_mode ? va_arg(more, int) : 0;
    if (!(flags & (O_CREAT | O_TRUNC))) return REAL(openat)(at, path, flags, mode);
    int trace = lock_trace();
    uint64_t existing = inode_at(at, path);
    int fd = REAL(openat)(at, path, flags, mode);
    if (fd >= 0 && !existing) record_name(trace, CREATE, inode_of(fd), at, path);
    if (fd >= 0 && (flags & O_TRUNC)) record_resize(trace, existing, 0);
    unlock_trace(trace);
    return fd;
}

int open(const char *path, int flags, ...) {
    va_list more;
    va_start(more, flags);
    int fd = open_and_record(AT_FDCWD, path, flags, more);
    va_end(more);
    return fd;
}

int openat(int at, const char *path, int flags, ...) {
    va_list more;
    va_start(more, flags);
    int fd = open_and_record(at, path, flags, more);
    va_end(more);
    return fd;
}

int mkdirat(int at, const char *path, mode_t mode) {
    int trace = lock_trace();
    int failed = REAL(mkdirat)(at, path, mode);
    if (!failed) record_name(trace, MKDIR, inode_at(at, path), at, path);
    unlock_trace(trace);
    return failed;
}

int linkat(int old_at, const char *old_path, int at, const char *path, int flags) {
    int trace = lock_trace();
    int failed = REAL(linkat)(old_at, old_path, at, path, flags);
    if (!failed) record_name(trace, LINK, inode_at(at, path), at, path);
    unlock_trace(trace);
    return failed;
}

int unlinkat(int at, const char *path, int flags) {
    int trace = lock_trace();
    uint64_t file = inode_at(at, path);
    int failed = REAL(unlinkat)(at, path, flags);
    if (!failed) record_name(trace, UNLINK, file, at, path);
    unlock_trace(trace);
    return failed;
}

/* The data is "new name/old name", since a name cannot contain a slash. */
int renameat(int old_at, const char *old_path, int at, const char *path) {
    int trace = lock_trace();
    int failed = REAL(renameat)(old_at, old_path, at, path);
    if (!failed) {
        char names[2 * NAME_MAX + 2];
        struct header header = {RENAME, inode_at(at, path), .directory = parent_at(at, path)};
        header.old_directory = parent_at(old_at, old_path);
        header.data_size = snprintf(names, sizeof names, "%s/%s", basename(strdupa(path)), basename(strdupa(old_path)));
        record(trace, header, names);
    }
    unlock_trace(trace);
    return failed;
}

int mkdir(const char *path, mode_t mode) {
    return mkdirat(AT_FDCWD, path, mode);
}

int link(const char *old_path, const char *path) {
    return linkat(AT_FDCWD, old_path, AT_FDCWD, path, 0);
}

int unlink(const char *path) {
    return unlinkat(AT_FDCWD, path, 0);
}

int rmdir(const char *path) {
    return unlinkat(AT_FDCWD, path, AT_REMOVEDIR);
}

int rename(const char *old_path, const char *path) {
    return renameat(AT_FDCWD, old_path, AT_FDCWD, path);
}

/* Contents */

ssize_t write(int fd, const void *data, size_t size) {
    uint64_t file = inode_of(fd);
    if (!file) return syscall(SYS_write, fd, data, size); /* A write to a pipe may block, so it takes no lock. */
    int trace = lock_trace();
    ssize_t written = syscall(SYS_write, fd, data, size);
    if (written > 0) record_write(trace, file, lseek(fd, 0, SEEK_CUR) - written, data, written);
    unlock_trace(trace);
    return written;
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) {
    int trace = lock_trace();
    ssize_t written = REAL(pwrite)(fd, data, size, offset);
    if (written > 0) record_write(trace, inode_of(fd), offset, data, written);
    unlock_trace(trace);
    return written;
}

/* Fails, so that Python copies files with `write`, whose data is visible here. */
ssize_t sendfile64(int to, int from, off_t *offset, size_t size) {
    errno = EINVAL;
    return -1;
}

int ftruncate(int fd, off_t size) {
    int trace = lock_trace();
    int failed = REAL(ftruncate)(fd, size);
    if (!failed) record_resize(trace, inode_of(fd), size);
    unlock_trace(trace);
    return failed;
}

int truncate(const char *path, off_t size) {
    int trace = lock_trace();
    int failed = REAL(truncate)(path, size);
    if (!failed) record_resize(trace, inode_at(AT_FDCWD, path), size);
    unlock_trace(trace);
    return failed;
}

int posix_fallocate(int fd, off_t offset, off_t size) {
    int trace = lock_trace();
    int error = REAL(posix_fallocate)(fd, offset, size);
    if (!error) record_resize(trace, inode_of(fd), offset + size); /* The store allocates only at the end. */
    unlock_trace(trace);
    return error;
}

/* A sync covers what was recorded before SYNC, and takes effect at SYNCED. The real disk is not involved. */
int fsync(int fd) {
    record_sync(SYNC, fd);
    usleep(SYNC_US);
    record_sync(SYNCED, fd);
    return 0;
}

ALIAS(open64, open);
ALIAS(openat64, openat);
ALIAS(pwrite64, pwrite);
ALIAS(ftruncate64, ftruncate);
ALIAS(truncate64, truncate);
ALIAS(posix_fallocate64, posix_fallocate);
ALIAS(fdatasync, fsync);
