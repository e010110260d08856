/* Sends a request to its backend, at once or after a wait.
 *
 * A `session` is the routing decision for a request: a tuple with its backend, and with the
 * connector that opens connections for its pool. An `upstream` is a backend connection. The `pin_s`
 * of an exchange is how long it has waited for the cluster to agree on its backend.
 */

#include "requests.h"

#include "../back_pressure.h"
#include "../http1_syntax.h"
#include "../plan/steps.h"
#include "../python_objects.h"
#include "../sockets.h"
#include "bare_connections.h"
#include "connections.h"
#include "http2_requests.h"

#include <sys/epoll.h>

/* Appends `bytes` to `*held`, which owns its memory. Returns 1, or 0 if memory runs out. */
static int
append_to_held(Span *held, Span bytes)
{
    char *at = PyMem_Realloc((void *)held->at, Py_MAX(held->size + bytes.size, 1));
    if (at == NULL)
        return 0;
    memcpy(at + held->size, bytes.at, bytes.size);
    *held = (Span){at, held->size + bytes.size};
    return 1;
}

/* Sending on a connection -------------------------------------------------------------------- */

/* Sends as much of `request` as the socket accepts, and returns the number of bytes. That is 0
 * while the connection is being opened, or while its PROXY header is still unsent.
 */
static size_t
try_send_request(FastPath *self, PyObject *upstream, Span request)
{
    ssize_t sent = GET(stream, backlog, upstream) == Py_None && supports_native_io(upstream)
                       ? send_to(upstream, request)
                       : 0;
    if (sent <= 0)
        return 0;
    /* The connection is open, so cancel its connect time-out. */
    SET(upstream, connect_s, upstream, self->zero_float);
    SET(stream, progress_at, upstream, self->now);
    return sent;
}

/* Sends a request to an HTTP/1.1 backend, or holds it until the connection is open. Returns 1, 0 to
 * leave it to Python, or -1 with an exception set.
 */
static int
send_by_http1(FastPath *self, const Client *client, PyObject *session, OutgoingRequest *outgoing)
{
    int has_waited = outgoing->exchange != NULL;
    PyObject *upstream =
        acquire_http1_upstream(self, client, session, &outgoing->request, has_waited);
    if (upstream == NULL)
        return PyErr_Occurred() ? -1 : 0;

    int upstream_fd = (int)INTEGER(stream, fd, upstream);
    int result = 1;
    Span held = NO_SPAN;
    size_t sent = 0;
    Exchange *reserved = reserve_exchange(self, client->fd, upstream_fd, outgoing->head);
    if (reserved != NULL)
        sent = try_send_request(self, upstream, outgoing->unsent);

    /* If nothing was sent, hold the request until the socket is writable. */
    if (reserved == NULL || (!sent && !append_to_held(&held, outgoing->unsent))) {
        /* Memory has run out. Give up the connection and the backend, and let Python try. */
        result = call_python(self, upstream, "close", NULL) < 0
                     ? -1
                     : call_python(self, PyTuple_GET_ITEM(session, BACKEND), "leave", NULL);
    }
    else if (!sent && call_python(self, upstream, "await_writable", NULL) < 0)
        result = -1;
    if (result <= 0) {
        recycle_exchange(self, reserved);
        PyMem_Free((void *)held.at);
        Py_DECREF(upstream);
        return result;
    }
    start_exchange_on_upstream(self, reserved, client, session, upstream, upstream_fd, outgoing);
    outgoing->exchange->pending.message = held;
    outgoing->unsent = without_first(outgoing->unsent, sent + held.size);
    return 1;
}

int
on_upstream_writable(FastPath *self, Exchange *exchange, uint32_t mask)
{
    assert(!is_request_sent(exchange) && exchange->upstream != NULL);
    Span held = exchange->pending.message;
    size_t sent = 0;
    int is_writable_without_error = (mask & (EPOLLOUT | EPOLLERR | EPOLLHUP)) == EPOLLOUT;
    if (is_writable_without_error) {
        /* A PROXY header in the backlog has to go first. */
        if (call_python(self, exchange->upstream, "flush", NULL) < 0)
            return -1;
        sent = try_send_request(self, exchange->upstream, held);
    }
    if (!sent)
        return hand_off_to_python(self, exchange) < 0 ? -1 : 1;

    exchange->pending.message = NO_SPAN; /* This marks the request as sent. */
    /* Connecting took the time since the request arrived, minus its earlier waits. */
    exchange->connect_s = self->now_s - exchange->request_at - exchange->pin_s - exchange->queue_s;
    exchange->sent_in_batch = self->batch;
    /* After a partial send, Python sends the remainder. */
    int failed =
        sent < held.size && hand_off_with_unsent(self, exchange, without_first(held, sent)) < 0;
    PyMem_Free((void *)held.at);
    return failed ? -1 : 1;
}

/* Sends a request to the backend of `session`, which has capacity for it. Returns 1, 0 to leave it
 * to Python, or -1 with an exception set.
 */
static int
send_request(FastPath *self, const Client *client, PyObject *session, OutgoingRequest *outgoing)
{
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    /* For a WebSocket, first try a connection that needs no Python object. */
    int done = outgoing->request.opens_websocket
                   ? open_bare_connection(self, client, session, outgoing)
                   : 0;
    if (done)
        return done;

    if (outgoing->request.opens_websocket || !has_http2_connections(backend))
        return send_by_http1(self, client, session, outgoing);
    done = send_by_http2(self, client, session, outgoing);
    /* Unlike `send_by_http1`, that function does not count the request at the backend. */
    return done > 0 && add_to_connection_count(backend, 1) < 0 ? -1 : done;
}

/* The queue ---------------------------------------------------------------------------------- */

/* Queues a request until the backend of `session` has capacity; the queue then calls
 * `FastPath_after_queue`. Returns 1, 0 to leave the request to Python, or -1 with an exception set.
 */
static int
join_queue(FastPath *self, const Client *client, PyObject *session, OutgoingRequest *outgoing)
{
    const Request *request = &outgoing->request;
    PendingRequest pending = {.is_repeatable = request->is_repeatable};
    /* The owner of a queue entry has to be a Python object; see `find_queued_exchange`. */
    PyObject *connection = ensure_python_connection(self, client->connection);
    if (connection == NULL || sync_reactor(self) < 0)
        return -1;
    Exchange *reserved = reserve_exchange(self, client->fd, -1, outgoing->head);
    if (reserved == NULL || !append_to_held(&pending.message, outgoing->unsent)) {
        recycle_exchange(self, reserved);
        return 0;
    }

    pending.queue_entry =
        call_method(PyTuple_GET_ITEM(session, CONNECTOR), "join_queue", "OONO",
                    PyTuple_GET_ITEM(session, BACKEND), PyTuple_GET_ITEM(session, DECISION),
                    get_attribute((PyObject *)self, "_on_left_queue"), connection);
    /* None means that the queue has refused the request. */
    if (pending.queue_entry == NULL || pending.queue_entry == Py_None) {
        PyMem_Free((void *)pending.message.at);
        recycle_exchange(self, reserved);
        return discard_result(pending.queue_entry);
    }
    start_exchange(self, reserved, client, session, outgoing)->pending = pending;
    outgoing->unsent.size = 0;
    return 1;
}

Exchange *
hold_request(FastPath *self, const Client *client, PyObject *session, OutgoingRequest *outgoing)
{
    PendingRequest pending = {.is_repeatable = outgoing->request.is_repeatable};
    Exchange *reserved = reserve_exchange(self, client->fd, -1, outgoing->head);
    if (reserved == NULL || !append_to_held(&pending.message, outgoing->unsent)) {
        recycle_exchange(self, reserved);
        return NULL;
    }
    start_exchange(self, reserved, client, session, outgoing)->pending = pending;
    outgoing->unsent.size = 0;
    return outgoing->exchange;
}

Exchange *
find_queued_exchange(FastPath *self, PyObject *queue_entry)
{
    /* The owner of the entry is the client's connection, so search the exchanges of that client. */
    PyObject *owner = (PyObject *)Py_TYPE(queue_entry) == QueuedRequest_class
                          ? AS(QueuedRequest, queue_entry)->owner
                          : Py_None;
    if (!PyObject_TypeCheck(owner, (PyTypeObject *)stream_class))
        return NULL;
    Exchange *exchange = exchange_at(self, INTEGER(stream, fd, owner));
    while (exchange != NULL && exchange->pending.queue_entry != queue_entry)
        exchange = exchange->next;
    return exchange;
}

int
send_waiting_request(FastPath *self, Exchange *exchange)
{
    assert(!is_request_sent(exchange) && exchange->upstream == NULL);
    PyObject *connection = exchange->connection;
    exchange->queue_s = self->now_s - exchange->request_at - exchange->pin_s;
    if (GET(backend, accepts_pinned, PyTuple_GET_ITEM(exchange->session, BACKEND)) != Py_True)
        return 0; /* The backend's host name no longer resolves to this address. */

    /* Rebuild the arguments with which the request would have been sent at once. */
    Client client = {.fd = exchange->client_fd,
                     .connection = connection,
                     .context = exchange->context,
                     .address = exchange->facts.peer};
    PendingRequest pending = exchange->pending;
    OutgoingRequest outgoing = {.request = {.body = held_body(exchange),
                                            .body_state = exchange->request_body_state,
                                            .opens_websocket = exchange->opens_websocket,
                                            .is_repeatable = pending.is_repeatable},
                                .head = {exchange->head, exchange->head_bytes},
                                .unsent = pending.message,
                                .exchange = exchange,
                                .facts = &exchange->facts};

    exchange->pending = (PendingRequest){0};
    int done = send_request(self, &client, exchange->session, &outgoing);
    if (exchange->upstream == NULL) {
        /* No connection was found, so the exchange keeps the request for Python. */
        exchange->pending = pending;
        return done;
    }

    SET(stream, progress_at, exchange->upstream, self->now); /* The response's time-out begins. */
    if (done > 0 && outgoing.unsent.size &&
        hand_off_with_unsent(self, exchange, outgoing.unsent) < 0)
        done = -1;
    PyMem_Free((void *)pending.message.at);
    Py_XDECREF(pending.queue_entry);
    return done;
}

/* The request -------------------------------------------------------------------------------- */

int
send_to_backend(FastPath *self, const Client *client, PyObject *session, OutgoingRequest *outgoing)
{
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    outgoing->exchange = NULL;
    if (GET(backend, accepts_pinned, backend) != Py_True)
        return 0; /* Python decides what happens if the backend accepts no requests. */
    if (backend_has_capacity(self, GET(backend, configured_backend, backend)))
        return send_request(self, client, session, outgoing);
    if (PyErr_Occurred())
        return -1;
    /* The backend is full. Only Python queues WebSockets. */
    return outgoing->request.opens_websocket ? 0 : join_queue(self, client, session, outgoing);
}

/* Appends `piece` to the body of a request that is not sent yet. If the body outgrows one read,
 * Python takes over, and pauses the client. Returns 0, or -1 with an exception set.
 */
static int
hold_body(FastPath *self, Exchange *exchange, Span piece)
{
    if (!append_to_held(&exchange->pending.message, piece)) {
        PyErr_NoMemory();
        return -1;
    }
    exchange->body_bytes += piece.size;
    return exchange->body_bytes > (size_t)READ_BYTES ? hand_off_to_python(self, exchange) : 0;
}

int
forward_request_body(FastPath *self, Exchange *exchange, Span piece)
{
    exchange->progress_at = exchange->received_at = self->now_s;
    if (!is_request_sent(exchange))
        return hold_body(self, exchange, piece);
    exchange->body_bytes += piece.size;

    if (exchange->backend_http2.stream.id) { /* The backend speaks HTTP/2. */
        int done = send_body_by_http2(self, exchange, piece);
        if (!done)
            return hand_off_with_unsent(self, exchange, piece);
        return done < 0 ? -1 : 0;
    }
    ssize_t sent = piece.size ? send_to(exchange->upstream, piece) : 0;
    if (sent < 0 && report_upload_error(self, exchange) < 0)
        return -1;
    Span unsent = sent > 0 ? without_first(piece, sent) : piece;
    /* A stall keeps the unsent bytes, and reads no more until the backend has accepted them. */
    return unsent.size ? begin_stall(self, exchange, unsent) : 0;
}
