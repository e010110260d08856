/* Checks the time-outs of an `HttpClient`, closes it, or hands it off to Python. An `HttpClient` is
 * a client connection that exists only as a C struct; `http_client.h` describes the public
 * functions.
 */
#include "http_client.h"

#include "../http2/syntax.h"
#include "../timeouts.h"

#include <sys/ioctl.h>
#include <sys/socket.h>

void
release_http_client(HttpClient *client)
{
    assert(client->native.client_set != NULL);
    client->opening->handshakes -= is_in_handshake(client); /* It counts those in progress. */
    release_native(&client->native);
}

/* Removes `client` from its set, and returns the new Python object that serves it from now on; or
 * NULL with an exception set. `opening`, which has the settings and callbacks of the client's
 * listener, makes that object.
 */
static PyObject *
make_python_object(HttpClient *client)
{
    PyObject *opening = (PyObject *)client->opening, *channel = or_none(client->channel);
    release_http_client(client);
    if (client->session != NULL) /* Only an HTTP/2 client has a session. */
        return call_method(opening, "make_http2", "OOOOddd", channel, client->address,
                           client->address_pair, client->session, client->native.began_at,
                           client->progress_at, client->check_at);
    if (!is_in_handshake(client))
        return call_method(opening, "make_connection", "iOOOddO", client->fd, channel,
                           client->address, client->address_pair, client->progress_at,
                           client->check_at, boolean(client->is_reused));
    /* The queue that a waiting client is in refers to the struct, so Python gets that too. */
    return call_method(opening, "make_handshake", "iOOOddOO", client->fd, channel, client->address,
                       client->address_pair, client->progress_at, client->check_at,
                       client->stage == HANDSHAKE_QUEUED ? (PyObject *)client : Py_None,
                       boolean(client->was_queued));
}

/* Passes the request head that has waited for its body to the client's new Python object, and
 * backdates that object's time-out to the client's last progress.
 */
static int
pass_kept_head(FastPath *self, HttpClient *client)
{
    PyObject *progress_at = PyFloat_FromDouble(client->progress_at);
    int result = progress_at == NULL ? -1
                                     : call_python(self, client->native.python_object, "received",
                                                   client->kept_head);
    if (result == 0)
        SET(connection, _phase_started_at, client->native.python_object, progress_at);
    Py_XDECREF(progress_at);
    return result;
}

/* Ends the exchanges of a connection that an internal error has closed, and preserves the current
 * exception. Otherwise the next client with the same descriptor would inherit them.
 */
static void
drop_exchanges(FastPath *self, int fd)
{
    PyObject *error_type, *error, *traceback;
    PyErr_Fetch(&error_type, &error, &traceback);
    while (hand_off_all_to_python(self, fd) < 0) /* Each failure ends one exchange. */
        PyErr_Clear();
    PyErr_Restore(error_type, error, traceback);
}

int
http_client_to_python(FastPath *self, Native *native)
{
    HttpClient *client = (HttpClient *)native;
    /* A backend socket that C has opened for the client's WebSocket gets its Python object first.
     */
    if (wrap_bare_connection(self, exchange_at(self, client->fd)) < 0 || sync_reactor(self) < 0)
        return -1;
    if ((client->native.python_object = make_python_object(client)) == NULL) {
        drop_exchanges(self, client->fd);
        return -1;
    }

    /* The exchanges in flight stay in C, but refer to the new Python object from now on. */
    for (Exchange *exchange = exchange_at(self, client->fd); exchange != NULL;
         exchange = exchange->next) {
        if (client->session == NULL) /* The HTTP/1.1 phase FAST says that C carries an exchange. */
            SET(connection, phase, client->native.python_object, FAST_OBJECT);
        Py_SETREF(exchange->connection, Py_NewRef(client->native.python_object));
        if (is_stalled(exchange) && watch_stalled_client(self, exchange) < 0)
            return -1;
    }

    if (client->kept_head != NULL)
        return pass_kept_head(self, client);
    return client->stage == LINGERING
               ? call_python(self, client->native.python_object, "linger", NULL)
               : 0;
}

PyObject *
ensure_python_connection(FastPath *self, PyObject *connection)
{
    HttpClient *client = native_client_of(&connection);
    if (client == NULL)
        return connection;
    if (client->native.client_set == NULL)
        return PyErr_Format(PyExc_AttributeError, "the client's connection is closed");
    /* Keep the struct alive during the hand-off. If the caller has no reference to it, an exchange
     * keeps the new object alive afterwards. */
    Py_INCREF(client);
    connection =
        http_client_to_python(self, &client->native) < 0 ? NULL : client->native.python_object;
    Py_DECREF(client);
    return connection;
}

int
close_http_client(FastPath *self, HttpClient *client, int with_reset)
{
    assert(exchange_at(self, client->fd) == NULL);
    if (unwatch(self, client->fd) < 0)
        return -1;
    release_http_client(client);
    if (with_reset) /* A linger time of zero makes `close` send a reset. */
        setsockopt(client->fd, SOL_SOCKET, SO_LINGER, &(struct linger){1, 0},
                   sizeof(struct linger));
    if (client->channel != NULL)
        return discard_result(call_method(client->channel, "close", NULL));
    close(client->fd);
    return 0;
}

int
abort_http_client(FastPath *self, Native *native)
{
    HttpClient *client = (HttpClient *)native;
    if (exchange_at(self, client->fd) == NULL && client->stage != HANDSHAKE_QUEUED)
        return close_http_client(self, client, 1);
    /* Exchanges or a queue still refer to the client, so Python has to clean up. */
    return http_client_to_python(self, native) < 0
               ? -1
               : call_python(self, client->native.python_object, "abort", NULL);
}

void
clear_http_client(Native *native)
{
    HttpClient *client = (HttpClient *)native;
    Py_CLEAR(client->opening);
    Py_CLEAR(client->address);
    Py_CLEAR(client->address_pair);
    Py_CLEAR(client->kept_head);
    Py_CLEAR(client->channel);
    Py_CLEAR(client->session);
}

int
unacked_bytes_of(const HttpClient *client)
{
    int size;
    return ioctl(client->fd, TIOCOUTQ, &size) < 0 ? INT_MAX : size;
}

int
end_after_response(FastPath *self, PyObject *connection, int may_send_more)
{
    HttpClient *client = native_client_of(&connection);
    /* Close at once if no more input can come, and little output is still in transit. */
    if (client != NULL && !may_send_more && unacked_bytes_of(client) <= UNDELIVERED_BYTES_MAX)
        return close_http_client(self, client, 0);

    /* Python ends the connection if it is a Python object, if much output is undelivered, or if the
     * send buffer has no space for TLS's close_notify. */
    if (client == NULL || !may_send_more ||
        (client->records != NULL && !send_close_notify(client->records)))
        return call_python(self, connection, "end_after_response", boolean(may_send_more));

    /* Linger: further input at a closed socket would cause a reset, which may destroy the response
     * before the client has read it. */
    shutdown(client->fd, SHUT_WR);
    client->stage = LINGERING;
    return check_http_client_by(client, self->now_s + client->opening->hand_over_after_s);
}

int
check_http_client_by(HttpClient *client, double deadline)
{
    client->check_at = Py_MIN(client->check_at, deadline);
    return deadline < client->native.due_at ? set_native_deadline(&client->native, deadline) : 0;
}

/* Schedules the next check of `client` by its `check_at`, rounded down to a whole second if that
 * is still ahead. So the process wakes once for many clients.
 */
static int
schedule_aligned_check(HttpClient *client, double now)
{
    double whole_second = (double)(long long)client->check_at;
    return set_native_deadline(&client->native,
                               whole_second > now ? whole_second : client->check_at);
}

/* Checks the time-outs of the client's requests in flight, and schedules the next check. */
static int
check_requests_of(FastPath *self, HttpClient *client, double now)
{
    double next_at = Py_HUGE_VAL;
    /* If Python takes over a timed-out request, it gets this time, and so acts on it at once. */
    client->check_at = now;
    if (check_exchanges(self, client->fd, now, &next_at) < 0)
        return -1;
    client->check_at = next_at;
    return client->native.client_set == NULL ? 0 : schedule_aligned_check(client, now);
}

/* Sends GOAWAY to an HTTP/2 client that has been idle for too long, and closes its connection. */
static int
close_idle_http2_client(FastPath *self, HttpClient *client, double now)
{
    /* As in `GracefulClose`, wait until a request that was already on its way would have arrived.
     */
    if (now < client->progress_at + QUIET_S)
        return set_native_deadline(&client->native, client->progress_at + QUIET_S);
    char frame[GOAWAY_FRAME_BYTES];
    Writer goaway = ARRAY_WRITER(frame);
    write_goaway(&goaway, (uint32_t)client->session->_last_peer_stream_id);
    if (goaway.has_overflowed)
        return raise_overflow("a GOAWAY frame");
    send_encrypted(client->records, frame, written(&goaway).size);
    return close_http_client(self, client, 0);
}

int
on_http_client_deadline(FastPath *self, Native *native, double now)
{
    HttpClient *client = (HttpClient *)native;
    if (wrap_bare_connection(self, exchange_at(self, client->fd)) < 0)
        return -1;
    if (exchange_at(self, client->fd) != NULL)
        return check_requests_of(self, client, now);
    if (now < client->check_at)
        return schedule_aligned_check(client, now);

    /* Python enforces the time-outs of handshakes, lingering, awaited bodies and unacked bytes. */
    if (client->stage != SPEAKS_HTTP || client->kept_head != NULL || unacked_bytes_of(client))
        return http_client_to_python(self, native);

    double idle_deadline = client->progress_at + client->opening->idle_s;
    if (now >= idle_deadline && client->session != NULL)
        return close_idle_http2_client(self, client, now);
    return now < idle_deadline ? set_native_deadline(native, idle_deadline)
                               : close_http_client(self, client, 0);
}
