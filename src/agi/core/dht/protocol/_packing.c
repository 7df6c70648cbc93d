/* Optional C implementation of `pack_batch` in record.py, built if AGI_DHT_COMPILE is set at install time
   (docs/installing.md). Without it, the Python implementation is used.

   XXH3 is resolved from the shared library that the `xxhash` package has already loaded. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <dlfcn.h>
#include <stdint.h>
#include <string.h>

enum { HEADER = 40, KEY_MAX = 1024, FLAGS = 16, EXPIRES = 2 };
static uint64_t (*hash)(const void *, size_t, uint64_t);

static void set64(unsigned char *to, uint64_t value) {
    for (int i = 7; i >= 0; i--, value >>= 8) to[i] = (unsigned char)value;
}

static uint64_t get64(const unsigned char *from) {
    uint64_t value = 0;
    for (int i = 0; i < 8; i++) value = value << 8 | from[i];
    return value;
}

static int is_live(const unsigned char *header, uint64_t now_ms) {
    return !header[FLAGS] || (header[FLAGS] == EXPIRES && get64(header + 32) > now_ms);
}

/* Returns a new record. `stamp` combines its flags and creation time; `header` is the stored record or NULL. */
static PyObject *packed(const char *key, Py_ssize_t key_size, const char *value, Py_ssize_t size, uint64_t hlc,
                        uint64_t writer, uint64_t stamp, uint64_t now_ms, uint64_t expires_ms,
                        const unsigned char *header) {
    PyObject *record = PyBytes_FromStringAndSize(NULL, HEADER + size);
    if (record == NULL) return NULL;
    unsigned char *to = (unsigned char *)PyBytes_AS_STRING(record), named[24 + KEY_MAX];
    set64(to, hlc);
    set64(to + 8, writer);
    set64(to + 16, stamp);
    if (header && is_live(header, now_ms)) memcpy(to + 17, header + 17, 7); /* keep the creation time */
    set64(to + 32, expires_ms);
    memcpy(to + HEADER, value, size);
    memcpy(named, to, 24);
    memcpy(named + 24, key, key_size);
    set64(to + 24, hash(to + 32, 8 + size, hash(named, 24 + key_size, 0)));
    return record;
}

static PyObject *pack_batch(PyObject *module, PyObject *args, PyObject *named) {
    static char *names[] = {"keys", "values", "first_hlc", "writer", "now_ms", "expires_ms", "flags", "headers", NULL};
    PyObject *keys, *values, *headers = Py_None, *records = NULL;
    unsigned long long first, writer, now_ms, expires_ms = 0;
    unsigned flags = 0;
    if (!PyArg_ParseTupleAndKeywords(args, named, "OOKKK|KIO", names, &keys, &values, &first, &writer, &now_ms,
                                     &expires_ms, &flags, &headers))
        return NULL;
    uint64_t stamp = (uint64_t)(expires_ms ? flags | EXPIRES : flags) << 56 | now_ms;
    keys = PySequence_Fast(keys, "keys must be a sequence");
    values = keys ? PySequence_Fast(values, "values must be a sequence") : NULL;
    headers = !values              ? NULL
              : headers == Py_None ? PyTuple_New(0)
                                   : PySequence_Fast(headers, "headers must be a sequence");
    if (headers == NULL) goto end;
    Py_ssize_t count = PySequence_Fast_GET_SIZE(keys), known = PySequence_Fast_GET_SIZE(headers);
    if (PySequence_Fast_GET_SIZE(values) != count || (known && known != count)) {
        PyErr_SetString(PyExc_ValueError, "keys, values and headers must have the same length");
        goto end;
    }
    records = PyList_New(count);
    for (Py_ssize_t i = 0; records && i < count; i++) {
        PyObject *header = known ? PySequence_Fast_GET_ITEM(headers, i) : Py_None, *record = NULL;
        char *key, *value, *held = NULL;
        Py_ssize_t key_size, size, held_size = HEADER;
        if (PyBytes_AsStringAndSize(PySequence_Fast_GET_ITEM(keys, i), &key, &key_size) == 0 &&
            PyBytes_AsStringAndSize(PySequence_Fast_GET_ITEM(values, i), &value, &size) == 0 &&
            (header == Py_None || PyBytes_AsStringAndSize(header, &held, &held_size) == 0)) {
            if (key_size > KEY_MAX || held_size < HEADER)
                PyErr_SetString(PyExc_ValueError, "a key is too long, or a header too short");
            else
                record = packed(key, key_size, value, size, first + i, writer, stamp, now_ms, expires_ms,
                                (unsigned char *)held);
        }
        if (record == NULL)
            Py_CLEAR(records);
        else
            PyList_SET_ITEM(records, i, record);
    }
end:
    Py_XDECREF(keys), Py_XDECREF(values), Py_XDECREF(headers);
    return records;
}

static PyMethodDef methods[] = {
    {"pack_batch", (PyCFunction)(void (*)(void))pack_batch, METH_VARARGS | METH_KEYWORDS, "As in record.py."}, {NULL}};
static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, "_packing", NULL, -1, methods};

PyMODINIT_FUNC PyInit__packing(void) {
    PyObject *library = PyImport_ImportModule("xxhash._xxhash");
    PyObject *file = library ? PyObject_GetAttrString(library, "__file__") : NULL;
    const char *path = file ? PyUnicode_AsUTF8(file) : NULL;
    void *loaded = path ? dlopen(path, RTLD_NOW | RTLD_NOLOAD) : NULL;
    if (loaded) *(void **)&hash = dlsym(loaded, "XXH3_64bits_withSeed");
    Py_XDECREF(library), Py_XDECREF(file);
    if (hash) return PyModule_Create(&definition);
    if (!PyErr_Occurred()) PyErr_SetString(PyExc_ImportError, "the installed xxhash does not export its functions");
    return NULL;
}
