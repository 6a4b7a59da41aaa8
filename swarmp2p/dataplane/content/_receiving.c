/* Takes what a TLS connection has to give, without the interpreter (docs/development/decisions.md).
 *
 * OpenSSL hands out a record of 16 KiB at a time. Asking for each from Python, a thread would take the interpreter's lock
 * sixteen times a chunk, and wait for all others that want it.
 *
 * This module links with no OpenSSL: there would be two then. It is told where `SSL_read` is in the one that pyOpenSSL uses.
 */

#define Py_LIMITED_API 0x030D0000
#include <Python.h>

#include <errno.h>
#include <limits.h>

typedef int Read(void *connection, void *buffer, int size);

static PyObject *
receive(PyObject *module, PyObject *arguments)
{
    unsigned long long read, connection;
    Py_ssize_t at;
    Py_buffer view;
    int result = 1, error = 0;
    (void)module;
    if (!PyArg_ParseTuple(arguments, "KKw*n:receive", &read, &connection, &view, &at))
        return NULL;
    if (!read || !connection || at < 0 || at > view.len) {
        PyBuffer_Release(&view);
        return PyErr_Format(PyExc_ValueError, "no connection, or no place %zd in what is to be filled", at);
    }
    Py_BEGIN_ALLOW_THREADS
    while (at < view.len) {
        const int left = view.len - at < INT_MAX ? (int)(view.len - at) : INT_MAX;
        result = ((Read *)(uintptr_t)read)((void *)(uintptr_t)connection, (char *)view.buf + at, left);
        if (result <= 0) {
            error = errno;
            break;
        }
        at += result;
    }
    Py_END_ALLOW_THREADS
    PyBuffer_Release(&view);
    return Py_BuildValue("nii", at, result, error);
}

static PyMethodDef functions[] = {
    {"receive", receive, METH_VARARGS,
     "receive(read, connection, view, at): fill `view` from `at` on, until it is full or a call does not succeed.\n\n"
     "`read` is the address of SSL_read, `connection` that of its SSL. Returns how far it is filled, what the last call\n"
     "returned, and the system's error if that one did not succeed."},
    {NULL, NULL, 0, NULL}};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, "_receiving", NULL, -1, functions, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC
PyInit__receiving(void)
{
    return PyModule_Create(&definition);
}
