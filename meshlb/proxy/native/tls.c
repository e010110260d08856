#include "tls.h"

#include "python_objects.h"
#include "span.h"
#include "writer.h"

#include <structmember.h>
#include <sys/epoll.h>
#include <sys/socket.h>

OpenSsl openssl;

/* Constants from <openssl/bio.h> and <openssl/ssl.h>, which are part of the ABI of OpenSSL 3. */
#define BIO_TYPE_SOURCE_SINK 0x0400
#define BIO_CTRL_FLUSH 11
#define BIO_FLAGS_RETRY_READ 0x09
#define SSL_ERROR_WANT_READ 2
#define SSL_ERROR_ZERO_RETURN 6

/* The most plaintext that one turn of the loop in `send_encrypted` encrypts before it calls `send`.
 * This also bounds the application data that is buffered for a slow peer.
 */
#define TLS_TURN_BYTES (128 << 10)
/* The size of the buffer for the ciphertext of TLS_TURN_BYTES. The shortest records that a client
 * can ask for add 6 %.
 */
#define TLS_OUTGOING_BYTES (TLS_TURN_BYTES + TLS_TURN_BYTES / 4)
/* The most ciphertext that may wait for the socket: one full buffer, plus the replies to a thousand
 * KeyUpdate requests. A peer that asks for more without reading is disconnected.
 */
#define TLS_UNSENT_BYTES_MAX (TLS_OUTGOING_BYTES + (32 << 10))
/* The most ciphertext that is held back to go out in one `send` with the next data. A session
 * ticket is shorter than this, unless it contains the client's certificates.
 */
#define TLS_PIGGYBACK_BYTES_MAX 1024
static_assert(TLS_PIGGYBACK_BYTES_MAX + TLS_TURN_BYTES + TLS_TURN_BYTES / 16 <= TLS_OUTGOING_BYTES,
              "a turn in the shortest records must fit behind a ticket");
static_assert(TLS_OUTGOING_BYTES <= INT_MAX, "OpenSSL takes sizes as int");

/* The state of the in-memory BIO (OpenSSL's I/O object), through which OpenSSL reads and writes
 * ciphertext. Only the event loop's thread uses it, for one read or write at a time, so all
 * connections share it.
 */
static struct {
    Span unread;          /* The part of `incoming_ciphertext` that OpenSSL has yet to read. */
    int wants_more;       /* OpenSSL has asked for bytes, and none were left. */
    size_t written_bytes; /* How much OpenSSL has written to `outgoing_ciphertext`. */
} memory_bio;

/* These are not members of `memory_bio`, because a sanitizer sees no overrun within a struct. */
static char incoming_ciphertext[TLS_TURN_BYTES], outgoing_ciphertext[TLS_OUTGOING_BYTES];

/* The BIO's read callback: gives OpenSSL the received ciphertext, or asks it to retry later. */
static int
on_bio_read(void *bio, char *to, int size_max)
{
    size_t size = Py_MIN((size_t)size_max, memory_bio.unread.size);
    if (!size) {
        memory_bio.wants_more = 1;
        openssl.BIO_set_flags(bio, BIO_FLAGS_RETRY_READ);
        return -1;
    }
    openssl.BIO_clear_flags(bio, BIO_FLAGS_RETRY_READ);
    memcpy(to, memory_bio.unread.at, size);
    memory_bio.unread = (Span){memory_bio.unread.at + size, memory_bio.unread.size - size};
    return (int)size;
}

/* Appends `bytes` to the outgoing ciphertext. Returns 1, or 0 if they do not fit. */
static int
append_outgoing(Span bytes)
{
    Writer to = ARRAY_WRITER(outgoing_ciphertext);
    advance(&to, memory_bio.written_bytes);
    append(&to, bytes);
    memory_bio.written_bytes = to.end - to.begin;
    return !to.has_overflowed;
}

/* The BIO's write callback: collects the ciphertext that OpenSSL produces. */
static int
on_bio_write(void *bio, const char *from, int size)
{
    openssl.BIO_clear_flags(bio, BIO_FLAGS_RETRY_READ);
    return append_outgoing((Span){from, size}) ? size : -1;
}

/* The BIO's control callback: reports success for a flush, and 0 for any other command. */
static long
on_bio_control(void *Py_UNUSED(bio), int command, long Py_UNUSED(number), void *Py_UNUSED(pointer))
{
    return command == BIO_CTRL_FLUSH;
}

/* Sets `errno` to `error`, and returns -1. */
static inline ssize_t
fail_with_errno(int error)
{
    errno = error;
    return -1;
}

/* Appends the outgoing ciphertext, except for its first `sent` bytes, to `self->unsent`. Returns 0,
 * or -1 with `errno` set.
 */
static int
keep_outgoing(TlsRecords *self, size_t sent)
{
    assert(sent <= memory_bio.written_bytes);
    size_t left_bytes = memory_bio.written_bytes - sent;
    if (!left_bytes)
        return 0;
    size_t size = self->unsent_bytes + left_bytes;
    char *unsent = size > TLS_UNSENT_BYTES_MAX ? NULL : PyMem_Realloc(self->unsent, size);
    if (unsent == NULL)
        return fail_with_errno(self->error = ENOBUFS);
    memcpy(unsent + self->unsent_bytes, outgoing_ciphertext + sent, left_bytes);
    self->unsent = unsent;
    self->unsent_bytes = size;
    return 0;
}

/* Sends the outgoing ciphertext, and keeps what the kernel does not accept. If earlier ciphertext
 * is still waiting, it keeps all of it. Returns 0, or -1 with `errno` set.
 */
static int
send_outgoing(TlsRecords *self)
{
    ssize_t sent = 0;
    if (self->unsent == NULL)
        sent = send(self->fd, outgoing_ciphertext, memory_bio.written_bytes, MSG_NOSIGNAL);
    /* A lack of memory leaves the connection intact, so the caller may try again. The peer could
     * not decrypt any later record if these were dropped. */
    if (sent < 0 && !would_block(sent) && errno != ENOBUFS && errno != ENOMEM)
        return -1;
    return keep_outgoing(self, Py_MAX(sent, 0));
}

/* Sends the ciphertext that is left from earlier calls. Returns 0 if all of it is gone now;
 * otherwise -1 with `errno` set, to EAGAIN if the socket is full.
 */
static int
send_unsent(TlsRecords *self)
{
    assert(self->unsent != NULL && self->unsent_bytes > 0);
    ssize_t sent = send(self->fd, self->unsent, self->unsent_bytes, MSG_NOSIGNAL);
    if (sent < 0)
        return -1;
    self->unsent_bytes -= sent;
    if (self->unsent_bytes) {
        memmove(self->unsent, self->unsent + sent, self->unsent_bytes);
        return fail_with_errno(EAGAIN);
    }
    PyMem_Free(self->unsent);
    self->unsent = NULL;
    return 0;
}

/* Decrypts the received ciphertext into `to`, and returns the size of the plaintext. */
static size_t
decrypt_incoming(TlsRecords *self, char *to)
{
    size_t size = 0;
    while (memory_bio.unread.size) {
        memory_bio.wants_more = 0;
        int decrypted = openssl.SSL_read(self->ssl, to + size, (int)(READ_BYTES - size));
        if (decrypted > 0)
            size += decrypted;
        else if (!memory_bio.wants_more) {
            /* OpenSSL has not run out of input, so it has read a close_notify, or has failed. */
            self->has_received_close_notify =
                openssl.SSL_get_error(self->ssl, decrypted) == SSL_ERROR_ZERO_RETURN;
            self->error = self->has_received_close_notify ? 0 : ECONNABORTED;
            self->reason = openssl.ERR_reason_error_string(openssl.ERR_peek_last_error());
            openssl.ERR_clear_error();
            break;
        }
    }
    memory_bio.unread.size = 0;
    return size;
}

ssize_t
receive_decrypted(TlsRecords *self, char *to, size_t wanted_bytes)
{
    if (self->error || self->has_received_close_notify)
        return self->error ? fail_with_errno(self->error) : 0;

    /* Leave space in `to` for one more record, which an earlier read may have begun. */
    ssize_t received = recv(self->fd, incoming_ciphertext,
                            Py_MIN(wanted_bytes, (size_t)(READ_BYTES - RECORD_BYTES)), 0);
    self->was_cut |= received == 0; /* The TCP stream has ended without close_notify. */
    if (received <= 0)
        return received;
    memory_bio.unread = (Span){incoming_ciphertext, received};
    memory_bio.written_bytes = 0;
    size_t size = decrypt_incoming(self, to);

    /* While reading, OpenSSL may have written an alert or a KeyUpdate. If the socket is full, that
     * goes out with the next data. */
    if (memory_bio.written_bytes && send_outgoing(self) < 0)
        self->error = ECONNABORTED;
    else if (memory_bio.written_bytes && self->unsent != NULL && !self->has_unreported_byte)
        /* It may only have been queued behind a session ticket that `shake_hands` held back. */
        send_unsent(self);
    if (!(self->error || self->has_received_close_notify))
        return size ? (ssize_t)size : fail_with_errno(EAGAIN); /* 0 would mean the stream's end. */

    /* The connection has ended or failed, but any data is returned first. Shutting down makes epoll
     * report the socket again, so that the next call returns the end. Without data, the recursive
     * call returns it at once. */
    if (size)
        shutdown(self->fd, SHUT_RD);
    return size ? (ssize_t)size : receive_decrypted(self, to, wanted_bytes);
}

/* Encrypts `size` bytes into the outgoing buffer, after the few bytes that may be held back in
 * `self->unsent`. Returns 0, or -1 with `errno` set.
 */
static int
encrypt_to_outgoing(TlsRecords *self, const char *from, size_t size)
{
    assert(size <= TLS_TURN_BYTES && self->unsent_bytes <= TLS_PIGGYBACK_BYTES_MAX);
    memory_bio.written_bytes = 0;
    if (self->unsent != NULL) {
        if (!append_outgoing((Span){self->unsent, self->unsent_bytes}))
            return fail_with_errno(self->error = ENOBUFS);
        PyMem_Free(self->unsent);
        self->unsent = NULL;
        self->unsent_bytes = 0;
    }
    while (size) {
        int encrypted = openssl.SSL_write(self->ssl, from, (int)size);
        if (encrypted <= 0) {
            openssl.ERR_clear_error();
            return fail_with_errno(self->error = ECONNABORTED);
        }
        from += encrypted;
        size -= encrypted;
    }
    return 0;
}

ssize_t
send_encrypted(TlsRecords *self, const char *from, size_t size)
{
    size_t accepted = 0;
    if (self->error || self->has_sent_close_notify)
        return fail_with_errno(self->error ? self->error : EPIPE);

    /* Flush earlier ciphertext first, unless it is short enough to go out with this data. If the
     * previous call left a byte unreported, that is the first one here, and is encrypted already.
     */
    if (size && (self->has_unreported_byte || self->unsent_bytes > TLS_PIGGYBACK_BYTES_MAX)) {
        if (self->unsent != NULL && send_unsent(self) < 0)
            return -1;
        accepted = self->has_unreported_byte ? 1 : 0;
        self->has_unreported_byte = 0;
    }

    while (accepted < size) {
        size_t chunk_bytes = Py_MIN(size - accepted, (size_t)TLS_TURN_BYTES);
        if (encrypt_to_outgoing(self, from + accepted, chunk_bytes) < 0 || send_outgoing(self) < 0)
            return -1;
        accepted += chunk_bytes;
        /* If the kernel has not accepted all ciphertext, report one byte less than was encrypted.
         * The caller then calls again once the socket is writable. */
        self->has_unreported_byte = self->unsent != NULL;
        if (self->has_unreported_byte)
            return accepted > 1 ? (ssize_t)accepted - 1 : fail_with_errno(EAGAIN);
    }
    return accepted;
}

/* Lets OpenSSL continue a server's handshake with what the client has sent. Returns 1 if the
 * handshake is done or can go on; 0 if OpenSSL has failed, which leaves the reason in its error
 * queue; or -1 with `errno` set. `*has_request` says whether further bytes follow those that
 * OpenSSL has read.
 *
 * A request may follow the client's last handshake message. It has to stay in the kernel, or epoll
 * would not report it. So once the server has replied, bytes are only peeked at, and are removed
 * after OpenSSL has consumed them.
 */
static int
advance_handshake(TlsRecords *self, int *has_request)
{
    ssize_t received = recv(self->fd, incoming_ciphertext, sizeof(incoming_ciphertext),
                            self->has_written_handshake ? MSG_PEEK : 0);
    if (received <= 0)
        return would_block(received) ? 1 : (int)fail_with_errno(received ? errno : ECONNRESET);

    memory_bio.unread = (Span){incoming_ciphertext, received};
    memory_bio.written_bytes = 0;
    int result = openssl.SSL_do_handshake(self->ssl);
    size_t consumed = received - memory_bio.unread.size;
    *has_request = memory_bio.unread.size > 0;
    memory_bio.unread.size = 0;
    self->is_handshake_done = result == 1;
    int can_continue =
        result == 1 || openssl.SSL_get_error(self->ssl, result) == SSL_ERROR_WANT_READ;

    /* If the bytes were only peeked at, remove those that OpenSSL has consumed from the socket. */
    if (self->has_written_handshake && consumed &&
        recv(self->fd, incoming_ciphertext, consumed, 0) != (ssize_t)consumed && can_continue)
        return (int)fail_with_errno(ECONNABORTED);
    self->has_written_handshake |= memory_bio.written_bytes > 0;
    return can_continue;
}

int
shake_hands(TlsRecords *self)
{
    if (self->unsent != NULL && send_unsent(self) < 0)
        return would_block(-1) ? (int)EPOLLOUT : -1; /* With -1, it only tests `errno`. */
    if (self->is_handshake_done)
        return 0;

    memory_bio.written_bytes = 0;
    int has_request = 0;
    int can_continue = advance_handshake(self, &has_request);
    if (can_continue < 0)
        return -1;

    /* The server's last message in TLS 1.3 is only a session ticket. If a request has arrived
     * already, hold the ticket back, so that it goes out with the response. */
    if (self->is_handshake_done && has_request &&
        memory_bio.written_bytes <= TLS_PIGGYBACK_BYTES_MAX &&
        openssl.SSL_version(self->ssl) >= TLS1_3_VERSION)
        return keep_outgoing(self, 0);

    /* After a failure, send OpenSSL's alert if possible, but report the failure in any case. */
    if (memory_bio.written_bytes && send_outgoing(self) < 0 && can_continue)
        return -1;
    if (!can_continue)
        return EPOLLERR;
    if (self->unsent != NULL)
        return EPOLLOUT;
    return self->is_handshake_done ? 0 : EPOLLIN;
}

static PyObject *
TlsRecords_shake_hands(TlsRecords *self, PyObject *Py_UNUSED(ignored))
{
    int awaited_events = shake_hands(self);
    return awaited_events < 0 ? PyErr_SetFromErrno(PyExc_OSError) : PyLong_FromLong(awaited_events);
}

PyObject *
make_read_error(const TlsRecords *records)
{
    int has_reason = records != NULL && records->error && records->reason != NULL;
    return PyObject_CallFunction(PyExc_OSError, "is", errno,
                                 has_reason ? records->reason : strerror(errno));
}

static PyObject *
TlsRecords_recv(TlsRecords *self, PyObject *wanted)
{
    static char plaintext[TLS_TURN_BYTES];
    size_t wanted_bytes = PyLong_AsSize_t(wanted);
    if (PyErr_Occurred())
        return NULL;
    ssize_t size = receive_decrypted(self, plaintext, wanted_bytes);
    if (size >= 0)
        return PyBytes_FromStringAndSize(plaintext, size);
    PyObject *error = make_read_error(self);
    if (error != NULL)
        PyErr_SetObject((PyObject *)Py_TYPE(error), error);
    Py_XDECREF(error);
    return NULL;
}

static PyObject *
TlsRecords_send(TlsRecords *self, PyObject *chunk)
{
    Py_buffer view;
    if (PyObject_GetBuffer(chunk, &view, PyBUF_SIMPLE) < 0)
        return NULL;
    ssize_t sent = send_encrypted(self, view.buf, view.len);
    PyObject *result = sent < 0 ? PyErr_SetFromErrno(PyExc_OSError) : PyLong_FromSsize_t(sent);
    PyBuffer_Release(&view);
    return result;
}

int
send_close_notify(TlsRecords *self)
{
    if (!self->error && self->unsent != NULL && send_unsent(self) < 0)
        return !would_block(-1); /* 0 if `errno` says that the socket is full. */
    if (self->error || self->has_sent_close_notify)
        return 1;
    self->has_sent_close_notify = 1;
    memory_bio.written_bytes = 0;
    if (openssl.SSL_shutdown(self->ssl) < 0)
        openssl.ERR_clear_error();
    return send_outgoing(self) < 0 || self->unsent == NULL;
}

static PyObject *
TlsRecords_send_close_notify(TlsRecords *self, PyObject *Py_UNUSED(ignored))
{
    return PyBool_FromLong(send_close_notify(self));
}

static PyObject *
TlsRecords_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(kwargs))
{
    PyObject *tls;
    int fd;
    if (ssl_class == NULL)
        return PyErr_Format(PyExc_RuntimeError, "this Python lacks _ssl._SSLSocket");
    if (!PyArg_ParseTuple(args, "O!i:TlsRecords", ssl_class, &tls, &fd))
        return NULL;
    if (openssl.memory_method == NULL)
        return PyErr_Format(PyExc_RuntimeError, "use_openssl has not been called");
    TlsRecords *self = (TlsRecords *)type->tp_alloc(type, 0);
    void *bio = self == NULL ? NULL : openssl.BIO_new(openssl.memory_method);
    if (bio == NULL) {
        Py_XDECREF(self);
        return PyErr_NoMemory();
    }
    /* OpenSSL's `SSL` is the second pointer after the header of Python's `_SSLSocket`, as in
     * `OpenSsl.connection_of`. `net.tls.openssl` has checked that layout. */
    self->ssl = ((void **)(tls + 1))[1];
    self->fd = fd;
    openssl.BIO_set_init(bio, 1);
    openssl.SSL_set_bio(self->ssl, bio, bio);
    return (PyObject *)self;
}

static void
TlsRecords_dealloc(TlsRecords *self)
{
    PyMem_Free(self->unsent);
    Py_TYPE(self)->tp_free((PyObject *)self);
}

static PyMethodDef TlsRecords_methods[] = {
    {"shake_hands", (PyCFunction)TlsRecords_shake_hands, METH_NOARGS, NULL},
    {"recv", (PyCFunction)TlsRecords_recv, METH_O, NULL},
    {"send", (PyCFunction)TlsRecords_send, METH_O, NULL},
    {"send_close_notify", (PyCFunction)TlsRecords_send_close_notify, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef TlsRecords_members[] = {
    {"was_cut", T_BOOL, offsetof(TlsRecords, was_cut), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject TlsRecords_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "meshlb.proxy._fast_path.TlsRecords",
    .tp_basicsize = sizeof(TlsRecords),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = TlsRecords_new,
    .tp_dealloc = (destructor)TlsRecords_dealloc,
    .tp_methods = TlsRecords_methods,
    .tp_members = TlsRecords_members,
};

/* Returns the address of the OpenSSL function `name`, which the Python function `address_of` finds.
 * Returns NULL with an exception set on failure.
 */
static void *
find_function(PyObject *address_of, const char *name)
{
    PyObject *address = PyObject_CallFunction(address_of, "s", name);
    void *function = address == NULL ? NULL : PyLong_AsVoidPtr(address);
    Py_XDECREF(address);
    return function;
}

PyObject *
use_openssl(PyObject *Py_UNUSED(module), PyObject *address_of)
{
    if (openssl.memory_method != NULL)
        Py_RETURN_NONE; /* An earlier call has done the work. */
    if (READ_BYTES > TLS_TURN_BYTES)
        return PyErr_Format(PyExc_RuntimeError, "READ_BYTES exceeds TLS_TURN_BYTES");
#define FIND_FUNCTION(result, name, parameters) \
    if ((openssl.name = (result (*) parameters)find_function(address_of, #name)) == NULL) \
        return NULL;
    OPENSSL_FUNCTIONS(FIND_FUNCTION)

    void *method =
        openssl.BIO_meth_new(openssl.BIO_get_new_index() | BIO_TYPE_SOURCE_SINK, "meshlb");
    if (method == NULL)
        return PyErr_NoMemory();
    openssl.BIO_meth_set_read(method, on_bio_read);
    openssl.BIO_meth_set_write(method, on_bio_write);
    openssl.BIO_meth_set_ctrl(method, on_bio_control);
    openssl.memory_method = method;
    Py_RETURN_NONE;
}
