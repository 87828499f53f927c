/* Sends or receives a whole body on a TLS connection of Python's `ssl` module, in one call without the GIL.

   `ssl` returns to Python after every record of 16 KiB that it reads. This module only repeats OpenSSL's own read and
   write calls, and looks at none of the bytes. `bulk_tls.py` states the contract, and has the same in Python.

   `ssl` does not expose its SSL object. OpenSSL tells this module of every one that is created or freed, and CPython
   stores its wrapper as the object's application data. If CPython uses another copy of OpenSSL, or stops doing that,
   no connection is found, and the Python version is used.
*/
#define Py_LIMITED_API 0x030F0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <poll.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>

#define RECORD_BYTES (17 * 1024) /* more than a record takes on the wire */
#define WAKE_BYTES (256 * 1024)  /* a receiver sleeps until this much has arrived */
#define MAX_PIECES 32            /* further pieces are left to the caller */

/* --- finding a connection ----------------------------------------------------------------------------------------- */

typedef struct Entry {
    SSL *ssl;
    struct Entry *next;
} Entry;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static Entry *entries; /* all SSL objects of the process, newest first */

static void on_new(void *ssl, void *data, CRYPTO_EX_DATA *all, int index, long number, void *pointer)
{
    Entry *entry = malloc(sizeof *entry);
    if (!entry)
        return;
    pthread_mutex_lock(&lock);
    *entry = (Entry){ssl, entries};
    entries = entry;
    pthread_mutex_unlock(&lock);
}

static void on_free(void *ssl, void *data, CRYPTO_EX_DATA *all, int index, long number, void *pointer)
{
    pthread_mutex_lock(&lock);
    Entry **link = &entries;
    while (*link && (*link)->ssl != ssl)
        link = &(*link)->next;
    Entry *entry = *link;
    if (entry)
        *link = entry->next;
    pthread_mutex_unlock(&lock);
    free(entry);
}

static void acquire(void)
{
    pthread_mutex_lock(&lock);
}

static void release(void)
{
    pthread_mutex_unlock(&lock);
}

/* The capsule owns a reference to the wrapper, which keeps the SSL object alive. */
static void drop_wrapper(PyObject *capsule)
{
    Py_XDECREF((PyObject *)PyCapsule_GetContext(capsule));
}

static PyObject *find(PyObject *Py_UNUSED(module), PyObject *wrapper)
{
    pthread_mutex_lock(&lock);
    Entry *entry = entries;
    while (entry && SSL_get_app_data(entry->ssl) != wrapper)
        entry = entry->next;
    SSL *ssl = entry ? entry->ssl : NULL;
    pthread_mutex_unlock(&lock);
    if (!ssl || SSL_get_fd(ssl) < 0)
        Py_RETURN_NONE;
    PyObject *capsule = PyCapsule_New(ssl, "SSL", drop_wrapper);
    if (capsule)
        PyCapsule_SetContext(capsule, Py_NewRef(wrapper));
    return capsule;
}

/* --- moving bytes ------------------------------------------------------------------------------------------------- */

typedef struct {
    SSL *ssl;
    double deadline;
    int is_broken; /* OpenSSL forbids further reads and writes */
    int system_error;
    unsigned long tls_error;
} Job;

static double now_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

static void set_option(SSL *ssl, int level, int name, int value)
{
    setsockopt(SSL_get_fd(ssl), level, name, &value, sizeof value); /* only for speed, so it may fail */
}

/* After a failed read or write, wait until it can be repeated. Return 0 on any error, or at the deadline. */
static int await_socket(Job *job)
{
    SSL *ssl = job->ssl;
    job->system_error = errno;
    job->tls_error = ERR_peek_last_error();
    int error = SSL_get_error(ssl, 0);
    job->is_broken = error == SSL_ERROR_SSL || error == SSL_ERROR_SYSCALL;
    double left_s = job->deadline - now_s();
    if ((error != SSL_ERROR_WANT_READ && error != SSL_ERROR_WANT_WRITE) || !(left_s > 0))
        return 0;
    struct pollfd socket = {SSL_get_fd(ssl), error == SSL_ERROR_WANT_READ ? POLLIN : POLLOUT, 0};
    return poll(&socket, 1, left_s < 60 ? (int)(1000 * left_s) + 1 : 60000) > 0;
}

static size_t receive_all(Job *job, char *data, size_t size)
{
    SSL *ssl = job->ssl;
    size_t done = 0, count;
    int low_mark = 1;
    while (done < size) {
        if (SSL_read_ex(ssl, data + done, size - done, &count)) {
            done += count;
            continue;
        }
        /* OpenSSL may hold a part of one record, so wait for less than all that is missing. */
        size_t missing = size - done;
        size_t due = missing > RECORD_BYTES ? missing - RECORD_BYTES : 1;
        int wanted = due < WAKE_BYTES ? (int)due : WAKE_BYTES;
        if (wanted != low_mark)
            set_option(ssl, SOL_SOCKET, SO_RCVLOWAT, low_mark = wanted);
        if (!await_socket(job))
            break;
    }
    if (low_mark != 1)
        set_option(ssl, SOL_SOCKET, SO_RCVLOWAT, 1);
    return done;
}

static size_t send_all(Job *job, const char *data, size_t size)
{
    size_t done = 0, count;
    while (done < size) {
        if (SSL_write_ex(job->ssl, data + done, size - done, &count))
            done += count;
        else if (!await_socket(job))
            break;
    }
    return done;
}

static PyObject *result(const Job *job, size_t done)
{
    if (!job->ssl)
        return NULL;
    if (!job->is_broken)
        return PyLong_FromSize_t(done);
    const char *reason = job->tls_error ? ERR_reason_error_string(job->tls_error) : NULL;
    PyErr_SetString(PyExc_ConnectionError, reason ? reason : strerror(job->system_error ? job->system_error : EPIPE));
    return NULL;
}

static PyObject *receive(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *capsule;
    Py_buffer view;
    double seconds;
    size_t done = 0;
    if (!PyArg_ParseTuple(arguments, "Ow*d:receive", &capsule, &view, &seconds))
        return NULL;
    Job job = {.ssl = PyCapsule_GetPointer(capsule, "SSL"), .deadline = now_s() + seconds};
    if (job.ssl) {
        Py_BEGIN_ALLOW_THREADS
        ERR_clear_error();
        done = receive_all(&job, view.buf, view.len);
        ERR_clear_error();
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&view);
    return result(&job, done);
}

static size_t send_views(Job *job, const Py_buffer *views, int count)
{
    SSL *ssl = job->ssl;
    size_t done = 0, due = 0;
    ERR_clear_error();
    set_option(ssl, IPPROTO_TCP, TCP_CORK, 1); /* or each record is a packet, and wakes the receiver */
    for (int i = 0; i < count && done == due; i++) {
        done += send_all(job, views[i].buf, views[i].len);
        due += views[i].len;
    }
    set_option(ssl, IPPROTO_TCP, TCP_CORK, 0);
    ERR_clear_error();
    return done;
}

static PyObject *send_pieces(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *capsule, *pieces;
    Py_buffer views[MAX_PIECES];
    double seconds;
    size_t done = 0;
    int count = 0;
    if (!PyArg_ParseTuple(arguments, "OO!d:send", &capsule, &PyList_Type, &pieces, &seconds))
        return NULL;
    Job job = {.ssl = PyCapsule_GetPointer(capsule, "SSL"), .deadline = now_s() + seconds};
    while (job.ssl && count < MAX_PIECES && count < PyList_Size(pieces)) {
        if (PyObject_GetBuffer(PyList_GetItem(pieces, count), &views[count], PyBUF_SIMPLE))
            job.ssl = NULL;
        else
            count++;
    }
    if (job.ssl) {
        Py_BEGIN_ALLOW_THREADS
        done = send_views(&job, views, count);
        Py_END_ALLOW_THREADS
    }
    while (count)
        PyBuffer_Release(&views[--count]);
    return result(&job, done);
}

/* --- Python module ------------------------------------------------------------------------------------------------ */

static PyMethodDef functions[] = {
    {"find", find, METH_O, "Return the handle of an `_ssl._SSLSocket` that was created after the import, or None."},
    {"receive", receive, METH_VARARGS, "See `bulk_tls.Transport.receive`."},
    {"send", send_pieces, METH_VARARGS, "See `bulk_tls.Transport.send`."},
    {NULL, NULL, 0, NULL},
};
static PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_bulk_tls", .m_size = -1, .m_methods = functions};

PyMODINIT_FUNC PyInit__bulk_tls(void)
{
    if (pthread_atfork(acquire, release, release) || SSL_get_ex_new_index(0, NULL, on_new, NULL, on_free) < 0)
        return PyErr_NoMemory();
    return PyModule_Create(&module);
}
