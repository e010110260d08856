#include "tls.h"

#include "python_objects.h"
#include "span.h"
#include "writer.h"

#include <structmember.h>
#include <sys/epoll.h>
#include <sys/socket.h>

OpenSsl openssl;

/* Numbers of <openssl/bio.h> and <openssl/ssl.h>, which are part of the ABI of OpenSSL 3. */
#define BIO_TYPE_SOURCE_SINK 0x0400
#define BIO_CTRL_FLUSH 11
#define BIO_FLAGS_RETRY_READ 0x09
#define SSL_ERROR_WANT_READ 2
#define SSL_ERROR_ZERO_RETURN 6

/* The most plain text that is encrypted before the kernel is asked to take it. A slow peer's
 * connection holds this much of cipher text at most. */
#define TLS_TURN_BYTES (128 << 10)
/* Room for the cipher text of a turn. The shortest records that a client can ask for add 6 %. */
#define TLS_TURN_ROOM (TLS_TURN_BYTES + TLS_TURN_BYTES / 4)
/* The most cipher text that waits for room: a turn, and replies to a thousand requests for new
 * keys. A peer that asks for more without reading is disconnected. */
#define TLS_UNSENT_BYTES_MAX (TLS_TURN_ROOM + (32 << 10))
/* The most cipher text that waits for the next data, to share its `send`. A ticket is shorter,
 * unless it has the client's certificates. */
#define TLS_RIDING_BYTES_MAX 1024
static_assert(TLS_RIDING_BYTES_MAX + TLS_TURN_BYTES + TLS_TURN_BYTES / 16 <= TLS_TURN_ROOM,
              "a turn in the shortest records must fit behind a ticket");
static_assert(TLS_TURN_ROOM <= INT_MAX, "OpenSSL takes sizes as int");

/* The cipher text of the current turn. Only the reactor's thread takes turns, one after the other,
 * so all connections share this. */
static struct {
    Span unread;
    int wants_more; /* OpenSSL has asked for bytes, and none were left. */
    size_t written_bytes;
} turn;

/* These are not members of `turn`, because a sanitizer sees no overrun within a struct. */
static char turn_read[TLS_TURN_BYTES], turn_written[TLS_TURN_ROOM];

static int
read_from_turn(void *bio, char *to, int room)
{
    size_t size = Py_MIN((size_t)room, turn.unread.size);
    if (!size) {
        turn.wants_more = 1;
        openssl.BIO_set_flags(bio, BIO_FLAGS_RETRY_READ);
        return -1;
    }
    openssl.BIO_clear_flags(bio, BIO_FLAGS_RETRY_READ);
    memcpy(to, turn.unread.at, size);
    turn.unread = (Span){turn.unread.at + size, turn.unread.size - size};
    return (int)size;
}

/* Adds `bytes` to the cipher text of this turn; 0 if they do not fit. */
static int
add_to_turn(Span bytes)
{
    Writer to = ARRAY_WRITER(turn_written);
    advance(&to, turn.written_bytes);
    append(&to, bytes);
    turn.written_bytes = to.end - to.begin;
    return !to.has_overflowed;
}

static int
write_to_turn(void *bio, const char *from, int size)
{
    openssl.BIO_clear_flags(bio, BIO_FLAGS_RETRY_READ);
    return add_to_turn((Span){from, size}) ? size : -1;
}

static long
control_turn(void *Py_UNUSED(bio), int command, long Py_UNUSED(number), void *Py_UNUSED(pointer))
{
    return command == BIO_CTRL_FLUSH;
}

static inline ssize_t
failure(int error)
{
    errno = error;
    return -1;
}

/* Keeps what OpenSSL has written in this turn, but for the first `sent` bytes; -1 and `errno` if
 * that fails. */
static int
keep_turn(TlsRecords *self, size_t sent)
{
    assert(sent <= turn.written_bytes);
    size_t left = turn.written_bytes - sent;
    if (!left)
        return 0;
    size_t size = self->unsent_bytes + left;
    char *unsent = size > TLS_UNSENT_BYTES_MAX ? NULL : PyMem_Realloc(self->unsent, size);
    if (unsent == NULL)
        return failure(self->error = ENOBUFS);
    memcpy(unsent + self->unsent_bytes, turn_written + sent, left);
    self->unsent = unsent;
    self->unsent_bytes = size;
    return 0;
}

/* Sends what OpenSSL has written in this turn, unless earlier cipher text waits, and keeps the
 * rest; -1 and `errno` if that fails. */
static int
send_turn(TlsRecords *self)
{
    ssize_t sent =
        self->unsent != NULL ? 0 : send(self->fd, turn_written, turn.written_bytes, MSG_NOSIGNAL);
    return sent < 0 && !is_early(sent) ? -1 : keep_turn(self, Py_MAX(sent, 0));
}

/* Sends the cipher text that is left of an earlier turn; -1 and `errno` unless all of it is gone
 * now. */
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
        return failure(EAGAIN);
    }
    PyMem_Free(self->unsent);
    self->unsent = NULL;
    return 0;
}

/* Decrypts what this turn has read, into `to`; returns how many bytes that gave. */
static size_t
decrypt_turn(TlsRecords *self, char *to)
{
    size_t size = 0;
    while (turn.unread.size) {
        turn.wants_more = 0;
        int more = openssl.SSL_read(self->ssl, to + size, (int)(READ_BYTES - size));
        if (more > 0)
            size += more;
        else if (!turn.wants_more) {
            self->has_ended = openssl.SSL_get_error(self->ssl, more) == SSL_ERROR_ZERO_RETURN;
            self->error = self->has_ended ? 0 : ECONNABORTED;
            self->reason = openssl.ERR_reason_error_string(openssl.ERR_peek_last_error());
            openssl.ERR_clear_error();
            break;
        }
    }
    turn.unread.size = 0;
    return size;
}

ssize_t
receive_decrypted(TlsRecords *self, char *to, size_t wanted_bytes)
{
    if (self->error || self->has_ended)
        return self->error ? failure(self->error) : 0;
    ssize_t got =
        recv(self->fd, turn_read, Py_MIN(wanted_bytes, (size_t)(READ_BYTES - RECORD_BYTES)), 0);
    self->was_cut |= got == 0;
    if (got <= 0)
        return got;
    turn.unread = (Span){turn_read, got};
    turn.written_bytes = 0;
    size_t size = decrypt_turn(self, to);
    /* OpenSSL has written an alert or a KeyUpdate. Without room, that goes with the next data. */
    if (turn.written_bytes && send_turn(self) < 0)
        self->error = ECONNABORTED;
    else if (turn.written_bytes && self->unsent != NULL && !self->holds_last_byte)
        send_unsent(self); /* It may only have been behind a ticket. */
    if (!(self->error || self->has_ended))
        return size ? (ssize_t)size : failure(EAGAIN);
    /* The data comes first. This makes epoll report the socket again, so that the end is read next.
     */
    if (size)
        shutdown(self->fd, SHUT_RD);
    return size ? (ssize_t)size : receive_decrypted(self, to, wanted_bytes);
}

/* Encrypts `size` bytes into this turn, behind the little that is `unsent`; -1 and `errno` if that
 * fails. */
static int
encrypt_turn(TlsRecords *self, const char *from, size_t size)
{
    assert(size <= TLS_TURN_BYTES && self->unsent_bytes <= TLS_RIDING_BYTES_MAX);
    turn.written_bytes = 0;
    if (self->unsent != NULL) {
        if (!add_to_turn((Span){self->unsent, self->unsent_bytes}))
            return failure(self->error = ENOBUFS);
        PyMem_Free(self->unsent);
        self->unsent = NULL;
        self->unsent_bytes = 0;
    }
    while (size) {
        int taken = openssl.SSL_write(self->ssl, from, (int)size);
        if (taken <= 0) {
            openssl.ERR_clear_error();
            return failure(self->error = ECONNABORTED);
        }
        from += taken;
        size -= taken;
    }
    return 0;
}

ssize_t
send_encrypted(TlsRecords *self, const char *from, size_t size)
{
    size_t taken = 0;
    if (self->error || self->has_sent_close_notify)
        return failure(self->error ? self->error : EPIPE);
    if (size && (self->holds_last_byte || self->unsent_bytes > TLS_RIDING_BYTES_MAX)) {
        if (self->unsent != NULL && send_unsent(self) < 0)
            return -1;
        taken = self->holds_last_byte;
        self->holds_last_byte = 0;
    }
    while (taken < size) {
        size_t more = Py_MIN(size - taken, (size_t)TLS_TURN_BYTES);
        if (encrypt_turn(self, from + taken, more) < 0 || send_turn(self) < 0)
            return -1;
        taken += more;
        if ((self->holds_last_byte = self->unsent != NULL))
            return taken > 1 ? (ssize_t)taken - 1 : failure(EAGAIN);
    }
    return taken;
}

/* Lets OpenSSL continue a server's handshake with what the client has sent. Returns 1; 0 if OpenSSL
 * has failed, which leaves its reason in the queue of errors; -1 and `errno`.
 *
 * A request may follow the client's last message. It has to stay in the kernel, or epoll would not
 * report it: so bytes are only peeked at, and removed once OpenSSL has taken them. */
static int
take_handshake_turn(TlsRecords *self, int *has_request)
{
    ssize_t got = recv(self->fd, turn_read, sizeof(turn_read), self->has_answered ? MSG_PEEK : 0);
    if (got <= 0)
        return is_early(got) ? 1 : (int)failure(got ? errno : ECONNRESET);
    turn.unread = (Span){turn_read, got};
    turn.written_bytes = 0;
    int result = openssl.SSL_do_handshake(self->ssl);
    size_t taken = got - turn.unread.size;
    *has_request = turn.unread.size > 0;
    turn.unread.size = 0;
    self->has_agreed = result == 1;
    int goes_on = result == 1 || openssl.SSL_get_error(self->ssl, result) == SSL_ERROR_WANT_READ;
    if (self->has_answered && taken && recv(self->fd, turn_read, taken, 0) != (ssize_t)taken &&
        goes_on)
        return (int)failure(ECONNABORTED);
    self->has_answered |= turn.written_bytes > 0;
    return goes_on;
}

int
shake_hands(TlsRecords *self)
{
    if (self->unsent != NULL && send_unsent(self) < 0)
        return is_early(-1) ? (int)EPOLLOUT : -1;
    if (self->has_agreed)
        return 0;
    turn.written_bytes = 0;
    int has_request = 0, goes_on = take_handshake_turn(self, &has_request);
    if (goes_on < 0)
        return -1;
    /* The last message of TLS 1.3 is only a ticket, which can go out with the response. */
    if (self->has_agreed && has_request && turn.written_bytes <= TLS_RIDING_BYTES_MAX &&
        openssl.SSL_version(self->ssl) >= TLS1_3_VERSION)
        return keep_turn(self, 0);
    if (turn.written_bytes && send_turn(self) < 0 && goes_on)
        return -1;
    if (!goes_on)
        return EPOLLERR;
    return self->unsent != NULL ? EPOLLOUT : self->has_agreed ? 0 : EPOLLIN;
}

static PyObject *
TlsRecords_shake_hands(TlsRecords *self, PyObject *Py_UNUSED(ignored))
{
    int awaited = shake_hands(self);
    return awaited < 0 ? PyErr_SetFromErrno(PyExc_OSError) : PyLong_FromLong(awaited);
}

PyObject *
read_error(const TlsRecords *records)
{
    int has_reason = records != NULL && records->error && records->reason != NULL;
    return PyObject_CallFunction(PyExc_OSError, "is", errno,
                                 has_reason ? records->reason : strerror(errno));
}

static PyObject *
TlsRecords_recv(TlsRecords *self, PyObject *wanted)
{
    static char plain[TLS_TURN_BYTES];
    size_t wanted_bytes = PyLong_AsSize_t(wanted);
    if (PyErr_Occurred())
        return NULL;
    ssize_t size = receive_decrypted(self, plain, wanted_bytes);
    if (size >= 0)
        return PyBytes_FromStringAndSize(plain, size);
    PyObject *error = read_error(self);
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
        return !is_early(-1);
    if (self->error || self->has_sent_close_notify)
        return 1;
    self->has_sent_close_notify = 1;
    turn.written_bytes = 0;
    if (openssl.SSL_shutdown(self->ssl) < 0)
        openssl.ERR_clear_error();
    return send_turn(self) < 0 || self->unsent == NULL;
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
    self->ssl = ((void **)(tls + 1))[1]; /* As in `OpenSsl.connection_of`, which checks this. */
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

/* Returns the address that `address_of` has for a function of OpenSSL; NULL with an exception. */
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
        Py_RETURN_NONE;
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
    openssl.BIO_meth_set_read(method, read_from_turn);
    openssl.BIO_meth_set_write(method, write_to_turn);
    openssl.BIO_meth_set_ctrl(method, control_turn);
    openssl.memory_method = method;
    Py_RETURN_NONE;
}
