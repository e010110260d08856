/* Reads from and writes to a client's socket, which may use TLS. */

/* What `read` has found where it took no bytes: 0: nothing yet; else the end, or an error. */
static inline int
is_early(ssize_t size)
{
    return size < 0 && (errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR);
}

static inline int
is_plain(PyObject *sock)
{
    return (PyObject *)Py_TYPE(sock) == socket_class;
}

/* After a method of a socket has raised: -1 and `errno`, as a system call has it. */
static ssize_t
failed_call(void)
{
    if (!PyErr_ExceptionMatches(PyExc_OSError))
        return -2;
    errno = PyErr_ExceptionMatches(PyExc_BlockingIOError) ? EAGAIN : EIO;
    PyErr_Clear();
    return -1;
}

/* recv(2) into `in` from a client, who may speak TLS; -2 with an exception. */
static ssize_t
receive(FastPath *self, PyObject *sock, int fd)
{
    if (is_plain(sock))
        return recv(fd, self->in, READ_BYTES, 0);
    PyObject *chunk = PyObject_CallMethod(sock, "recv", "i", READ_BYTES);
    if (chunk == NULL)
        return failed_call();
    ssize_t size = PyBytes_GET_SIZE(chunk);
    memcpy(self->in, PyBytes_AS_STRING(chunk), size);
    Py_DECREF(chunk);
    return size;
}

/* send(2) to a client, likewise. */
static ssize_t
send_to_client(PyObject *sock, int fd, const char *from, size_t size)
{
    if (is_plain(sock))
        return send(fd, from, size, MSG_NOSIGNAL);
    PyObject *sent = PyObject_CallMethod(sock, "send", "y#", from, (Py_ssize_t)size);
    if (sent == NULL)
        return failed_call();
    ssize_t taken = PyLong_AsSsize_t(sent);
    Py_DECREF(sent);
    return taken;
}
