/* The C event loop. It waits in epoll, and looks up the handler that Python's reactor has
 * registered for each descriptor. If it knows the handler's class, it tries to handle the event
 * itself; otherwise it calls the handler. The events of one call of epoll are a batch.
 *
 * An exchange is a request with its response, and its `upstream` is its backend connection. Its
 * `claim` is set while it waits for the cluster to agree on the backend of a new session. It is
 * stalled while a slow client or backend has yet to accept the bytes of the previous read.
 */

#include "event_loop.h"

#include "back_pressure.h"
#include "backend/http2_responses.h"
#include "backend/requests.h"
#include "backend/responses.h"
#include "claims.h"
#include "exchange.h"
#include "in_flight.h"
#include "http1_exchange.h"
#include "http2/connection.h"
#include "http2/exchange.h"
#include "http2/session.h"
#include "http2/tunnel.h"
#include "clients/accepting.h"
#include "clients/http_opening.h"
#include "clients/relay.h"
#include "clients/tcp.h"
#include "clients/udp.h"
#include "python_objects.h"
#include "sockets.h"
#include "span.h"
#include "timeouts.h"
#include "tls.h"
#include "tunnel.h"
#include "websocket.h"

#include <math.h>
#include <structmember.h>
#include <sys/epoll.h>
#include <time.h>

static int
FastPath_init(FastPath *self, PyObject *args, PyObject *kwargs)
{
    static char *keywords[] = {"reactor",     "clock",       "epoll",
                               "handlers",    "changed",     "clock_offset_s",
                               "after_batch", "ready_tasks", NULL};
    PyObject *reactor, *clock, *handlers, *changed, *clock_offset, *after_batch, *ready_tasks;
    int epoll_fd;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "$OOiO!O!OO!O!:FastPath", keywords, &reactor,
                                     &clock, &epoll_fd, &PyDict_Type, &handlers, &PyDict_Type,
                                     &changed, &clock_offset, &PyList_Type, &after_batch,
                                     &PySet_Type, &ready_tasks))
        return -1;
    if (self->handlers != NULL) {
        PyErr_SetString(PyExc_RuntimeError, "already initialised");
        return -1;
    }
    self->clock_offset_s = clock_offset == Py_None ? Py_NAN : PyFloat_AsDouble(clock_offset);
    self->epoll_fd = epoll_fd;
    PyObject *batch = get_attribute(reactor, "batch");
    if (batch == NULL)
        return -1;
    self->batch = PyLong_AsUnsignedLong(batch); /* The reactor may have run for a while. */
    Py_DECREF(batch);
    self->reactor = Py_NewRef(reactor);
    self->clock = Py_NewRef(clock);
    self->handlers = Py_NewRef(handlers);
    self->changed = Py_NewRef(changed);
    self->after_batch = Py_NewRef(after_batch);
    self->ready_tasks = Py_NewRef(ready_tasks);
    self->now = PyFloat_FromDouble(0.0);
    self->zero_float = PyFloat_FromDouble(0.0);
    self->failed = Py_NewRef(Py_None);
    self->empty_bytes = PyBytes_FromString("");
    self->unflushed_connections = PyList_New(0);
    return PyErr_Occurred() ? -1 : make_buffers(self);
}

static int
FastPath_traverse(FastPath *self, visitproc visit, void *arg)
{
    Py_VISIT(self->reactor);
    Py_VISIT(self->clock);
    Py_VISIT(self->handlers);
    Py_VISIT(self->changed);
    Py_VISIT(self->after_batch);
    Py_VISIT(self->ready_tasks);
    Py_VISIT(self->failed);
    Py_VISIT(self->unflushed_connections);
    /* An exchange may also be in its backend connection's list. Visit it only in its client's. */
    for (size_t fd = 0; fd < self->exchanges_capacity; fd++) {
        for (Exchange *exchange = self->exchanges[fd];
             exchange != NULL && (size_t)exchange->client_fd == fd; exchange = exchange->next) {
            Py_VISIT(exchange->pending.queue_entry);
            Py_VISIT(exchange->context);
            Py_VISIT(exchange->connection);
            Py_VISIT(exchange->upstream);
            Py_VISIT(exchange->session);
            Py_VISIT(exchange->claim);
            Py_VISIT(exchange->facts.route);
        }
    }
    return 0;
}

static int
FastPath_clear(FastPath *self)
{
    for (size_t fd = 0; fd < self->exchanges_capacity; fd++)
        while (self->exchanges[fd] != NULL)
            release_exchange(self, self->exchanges[fd]);
    Py_CLEAR(self->reactor);
    Py_CLEAR(self->clock);
    Py_CLEAR(self->handlers);
    Py_CLEAR(self->changed);
    Py_CLEAR(self->after_batch);
    Py_CLEAR(self->ready_tasks);
    Py_CLEAR(self->failed);
    Py_CLEAR(self->unflushed_connections);
    return 0;
}

static void
FastPath_dealloc(FastPath *self)
{
    PyObject_GC_UnTrack(self);
    FastPath_clear(self);
    while (self->free_exchanges != NULL) {
        Exchange *exchange = self->free_exchanges;
        self->free_exchanges = exchange->next;
        PyMem_Free(exchange->head);
        PyMem_Free(exchange);
    }
    PyMem_Free(self->exchanges);
    free_buffers(self);
    Py_CLEAR(self->empty_bytes);
    Py_CLEAR(self->now);
    Py_CLEAR(self->zero_float);
    Py_TYPE(self)->tp_free((PyObject *)self);
}

/* Reads from the backend of `exchange`, and forwards that piece of the response. Returns 1 if the
 * event is handled, 0 if Python's handler has to get it, or -1 with an exception set.
 */
static int
receive_response(FastPath *self, Exchange *exchange)
{
    /* An event of the batch in which the request was sent is older than that request, so it cannot
     * be the response. */
    if (exchange->sent_in_batch == self->batch)
        return hand_off_to_python(self, exchange);

    PyObject *upstream = exchange->upstream; /* The handler of the event keeps it alive. */
    ssize_t size = receive_from(upstream, self->in);
    if (would_block(size))
        return 1;
    if (size < 0) {
        PyObject *error = make_read_error(tls_records_of(upstream));
        int failed = error == NULL || hand_off_to_python(self, exchange) < 0 ||
                     call_python(self, upstream, "broke_off", error) < 0;
        Py_XDECREF(error);
        return failed ? -1 : 1;
    }

    ResponsePiece piece;
    int done = 0;
    if (exchange->opens_websocket)
        done = switch_to_websocket(self, exchange, size);
    else if (parse_response_piece(self, exchange, size, &piece))
        done = (exchange->stream.id ? deliver_by_http2 : deliver_by_http1)(self, exchange, &piece);
    else /* The response may begin a session, and be held until the cluster has agreed on that. */
        done = exchange->claim != NULL;
    if (done)
        return done;

    /* C cannot forward these bytes, so Python gets them together with the exchange. */
    int failed = PyErr_Occurred() || hand_off_to_python(self, exchange) < 0 ||
                 call_python_with_bytes(self, upstream, "received", (Span){self->in, size}) < 0;
    return failed ? -1 : 1;
}

/* Handles an event of a client's `Http2Connection`. Returns 1, 0 or -1, like `receive_response`. */
static int
on_http2_client_event(FastPath *self, int fd, uint32_t mask, PyObject *connection)
{
    if (mask & ~(uint32_t)(EPOLLIN | EPOLLOUT))
        return 0; /* Python handles errors and hang-ups. */
    if (mask & EPOLLOUT && (call_python(self, connection, "flush", NULL) < 0 ||
                            continue_stalled_streams(self, fd) < 0))
        return -1;
    if (!(mask & EPOLLIN) || GET(stream, closed, connection) != Py_False)
        return 1;
    int done = receive_frames(self, fd, connection);
    if (done)
        return done;
    /* Python has to read. Its usual handler, `on_event`, would also flush again, and the stalled
     * streams would not learn of that. */
    return call_python(self, connection, "_read", NULL) < 0 ? -1 : 1;
}

/* Tries to handle an event in C, in place of `handler`; the class of the handler's object says what
 * the socket is. Returns 1 if the event is handled, 0 if it is left to Python, or -1 with an
 * exception set.
 */
static int
try_handle_in_c(FastPath *self, int fd, uint32_t mask, PyObject *handler)
{
    PyObject *owner = PyMethod_Check(handler) ? PyMethod_GET_SELF(handler) : handler;
    PyObject *owner_class = (PyObject *)Py_TYPE(owner);

    /* A client that exists only as a C struct (`Native`, or its subtype `HttpClient`) has a
     * callback of its own. The events of its HTTP/1.1 exchanges are handled further down. */
    if (owner_class == (PyObject *)&Native_Type ||
        (owner_class == (PyObject *)&HttpClient_Type &&
         (exchange_at(self, fd) == NULL || speaks_http2(owner))))
        return ((Native *)owner)->kind->on_event(self, (Native *)owner, fd, mask) < 0 ? -1 : 1;
    if (owner_class == UdpPlan_class) /* A UDP listener. */
        return receive_datagrams(self, owner);
    if (owner_class == Acceptor_class)
        return on_listening_socket_event(self, fd, owner);
    if (owner_class == http2_class)
        return on_http2_client_event(self, fd, mask, owner);
    if (owner_class == shared_class) /* An HTTP/2 connection to a backend. */
        return mask == EPOLLIN ? receive_backend_frames(self, fd, owner) : 0;

    /* The socket may be the client's or the backend's in an exchange that C carries. */
    Exchange *exchange = exchange_at(self, fd);
    if (exchange != NULL && !is_request_sent(exchange) && fd == exchange->upstream_fd)
        return on_upstream_writable(self, exchange, mask);
    /* While a response is held until the cluster agrees on its session, neither C nor Python may
     * read more of it. If the event also has an error, epoll reports that again. */
    if (exchange != NULL && exchange->claim != NULL && fd == exchange->upstream_fd &&
        mask & EPOLLIN)
        return pause_for_claim(self, exchange) < 0 ? -1 : 1;
    if (exchange != NULL && is_stalled(exchange))
        return on_stalled_event(self, exchange, fd, mask);
    if (exchange != NULL) {
        if (fd == exchange->upstream_fd && exchange->claim == NULL)
            mask &= ~(uint32_t)EPOLLHUP; /* A Unix socket reports that with its last bytes. */
        /* C reads the whole request, and then the response. Any other event, such as an early
         * response or a hang-up, is left to Python. */
        int awaited_fd =
            exchange->request_body_state.is_complete ? exchange->upstream_fd : exchange->client_fd;
        if (fd != awaited_fd || mask != EPOLLIN)
            return hand_off_to_python(self, exchange);
        return exchange->request_body_state.is_complete ? receive_response(self, exchange)
                                                        : receive_request_body(self, exchange);
    }

    /* Without an exchange, C handles only plain reads. */
    if (mask != EPOLLIN)
        return 0;
    if (owner_class == connection_class) /* An HTTP/1.1 client. */
        return receive_request(self, fd, owner);
    if (owner_class == pipe_class) /* The tunnel of a WebSocket over HTTP/2. */
        return on_websocket_pipe_readable(self, fd, owner);
    return owner_class == tunnel_end_class ? relay_read(self, owner) : 0;
}

/* Sends the frames that this batch has produced for HTTP/2 peers. Returns 0, or -1 with an
 * exception set; `self->failed` then tells the reactor which connection to abort.
 */
static int
send_all_frames(FastPath *self)
{
    for (Py_ssize_t count; (count = PyList_GET_SIZE(self->unflushed_connections)) > 0;) {
        PyObject *connection = Py_NewRef(PyList_GET_ITEM(self->unflushed_connections, count - 1));
        int failed =
            drop_last(self->unflushed_connections) < 0 || flush_frames(self, connection) < 0;
        if (failed)
            Py_XSETREF(self->failed, Py_BuildValue("iO", descriptor_of(connection), connection));
        Py_DECREF(connection);
        if (failed)
            return -1;
    }
    return 0;
}

/* Returns `mask` without the events for which `fd` has not been watched all through this batch. An
 * earlier handler of the batch may have changed them; `self->changed` then has the events that are
 * still valid for that descriptor. See `net.reactor`.
 */
static uint32_t
still_watched(FastPath *self, PyObject *fd, uint32_t mask)
{
    if (!PyDict_GET_SIZE(self->changed))
        return mask;
    PyObject *watched_mask = PyDict_GetItemWithError(self->changed, fd);
    return watched_mask == NULL ? mask : mask & (uint32_t)PyLong_AsLong(watched_mask);
}

/* Handles one epoll event in C, or else calls its Python handler. Returns 0, or -1 with an
 * exception set; `self->failed` then tells the reactor which handler to abort.
 */
static int
handle_event(FastPath *self, struct epoll_event *event)
{
    int result = -1, fd_number = event->data.fd;
    uint32_t reported_mask = event->events;
    if (reported_mask & (EPOLLRDHUP | EPOLLERR | EPOLLHUP)) {
        /* Closing is expensive, so only a few connections may end in one batch. Epoll reports the
         * others again. */
        if (self->ends == HANG_UPS_PER_BATCH_MAX)
            return 0;
        self->ends++;
        /* A handler that reads will reach the end of the stream itself. */
        if (reported_mask & EPOLLIN)
            reported_mask &= ~(uint32_t)EPOLLRDHUP;
    }

    PyObject *fd = PyLong_FromLong(fd_number);
    if (fd == NULL)
        return -1;
    PyObject *handler = PyDict_GetItemWithError(self->handlers, fd);
    uint32_t mask = handler == NULL ? 0 : still_watched(self, fd, reported_mask);
    if (!mask) { /* The socket has been closed or its events changed, earlier in this batch. */
        Py_DECREF(fd);
        return 0;
    }

    Py_INCREF(handler);
    int handled = try_handle_in_c(self, fd_number, mask, handler);
    /* An `HttpClient` struct is not called like a Python handler. If C has left its event to
     * Python, the object that replaces the struct gets that event in the next batch. */
    if (handled || Py_IS_TYPE(handler, &HttpClient_Type))
        result = handled < 0 ? -1 : 0;
    else {
        PyObject *mask_object = PyLong_FromUnsignedLong(mask);
        PyObject *returned = mask_object == NULL || sync_reactor(self) < 0
                                 ? NULL
                                 : PyObject_CallOneArg(handler, mask_object);
        Py_XDECREF(mask_object);
        Py_XDECREF(returned);
        result = returned == NULL ? -1 : 0;
    }
    if (result < 0)
        Py_XSETREF(self->failed, PyTuple_Pack(2, fd, handler));
    Py_DECREF(handler);
    Py_DECREF(fd);
    return result;
}

/* Returns the time on trio's clock, computed from the kernel's; NaN if a test has replaced trio's
 * clock.
 */
static double
kernel_time_s(FastPath *self)
{
    struct timespec now;
    if (clock_gettime(CLOCK_MONOTONIC, &now) < 0)
        return Py_NAN;
    return self->clock_offset_s + (now.tv_sec * 1e9 + now.tv_nsec) / 1e9;
}

/* Returns trio's time as a Python float. It calls Python only if a test has replaced the clock. */
static PyObject *
read_clock(FastPath *self)
{
    double now_s = kernel_time_s(self);
    return isnan(now_s) ? PyObject_CallNoArgs(self->clock) : PyFloat_FromDouble(now_s);
}

/* Waits up to `timeout_ms` for events, and begins the next batch with them. Returns 0, or -1 with
 * an exception set.
 */
static int
poll_next_batch(FastPath *self, int timeout_ms)
{
    assert(self->next_event_index == self->event_count);
    if (PyDict_GET_SIZE(self->changed))
        PyDict_Clear(self->changed);
    /* Release the GIL only if epoll may block. */
    PyThreadState *thread = timeout_ms ? PyEval_SaveThread() : NULL;
    int ready_count = epoll_wait(self->epoll_fd, self->events, BATCH_EVENTS_MAX, timeout_ms);
    if (thread != NULL)
        PyEval_RestoreThread(thread);
    if (ready_count < 0 && errno != EINTR) {
        PyErr_SetFromErrno(PyExc_OSError);
        return -1;
    }
    PyObject *now = read_clock(self);
    if (now == NULL)
        return -1;
    Py_SETREF(self->now, now);
    self->now_s = PyFloat_AsDouble(now);
    self->event_count = ready_count < 0 ? 0 : ready_count;
    self->next_event_index = self->ends = 0;
    self->batch++;
    self->is_reactor_synced = 0;
    return 0;
}

/* Returns the epoll time-out for a wait from `now_s` to `until`, rounded up. The reactor keeps
 * `until` finite.
 */
static int
milliseconds_until(double until, double now_s)
{
    return until > now_s ? (int)((until - now_s) * 1000) + 1 : 0;
}

PyDoc_STRVAR(serve_doc, "serve(until) -> int\n\nSee `net.reactor.FastPath`.");

/* Handles batches of events until Python has work to do, or until the given time. Returns the
 * number of events in the last batch.
 */
static PyObject *
FastPath_serve(FastPath *self, PyObject *until_object)
{
    double until = PyFloat_AsDouble(until_object);
    if (PyErr_Occurred())
        return NULL;
    self->has_other_work = until == -Py_HUGE_VAL; /* That is how the reactor says "do not wait". */

    /* If a handler has raised in the previous call, the rest of its batch comes first. */
    if (self->next_event_index == self->event_count) {
        int may_wait = until > self->now_s && !PyList_GET_SIZE(self->unflushed_connections);
        if (poll_next_batch(self, may_wait ? milliseconds_until(until, kernel_time_s(self)) : 0) <
            0)
            return NULL;
    }

    for (;;) {
        while (self->next_event_index < self->event_count)
            if (handle_event(self, &self->events[self->next_event_index++]) < 0)
                return NULL;
        if (send_all_frames(self) < 0)
            return NULL;
        /* Return if Python code may have used the reactor in this batch (`sync_reactor` precedes
         * such code, to give the reactor the batch's number and time), or is waiting to run. */
        if (self->is_reactor_synced || PyList_GET_SIZE(self->after_batch) ||
            PySet_GET_SIZE(self->ready_tasks))
            break;
        /* Also return after an empty batch, which may be due to a signal, and after a full one,
         * which may have left out the event of trio's own descriptor.
         */
        if (!self->event_count || self->event_count == BATCH_EVENTS_MAX || self->now_s >= until)
            break;
        if (poll_next_batch(self, milliseconds_until(until, kernel_time_s(self))) < 0)
            return NULL;
    }
    if (sync_reactor(self) < 0)
        return NULL;
    return PyLong_FromLong(self->event_count);
}

PyDoc_STRVAR(leave_doc, "leave(fd) -> None\n\n"
                        "Have Python go on with what is under way here on the connection `fd`.");

static PyObject *
FastPath_leave(FastPath *self, PyObject *fd_object)
{
    long fd = PyLong_AsLong(fd_object);
    if (fd == -1 && PyErr_Occurred())
        return NULL;
    if (hand_off_all_to_python(self, fd) < 0)
        return NULL;
    Py_RETURN_NONE;
}

/* Continues an exchange whose wait in its backend's queue has ended. This is the `on_end` callback
 * of its `QueuedRequest`.
 */
static PyObject *
FastPath_after_queue(FastPath *self, PyObject *queue_entry)
{
    Exchange *exchange = find_queued_exchange(self, queue_entry);
    if (exchange == NULL)
        return PyErr_Format(PyExc_ValueError, "expected an exchange's queue entry, found %R",
                            queue_entry);
    /* If the backend has free capacity now, send the request. Python handles the other results,
     * such as a time-out.
     */
    int done = AS(QueuedRequest, queue_entry)->result == SLOT_FREE_OBJECT
                   ? send_waiting_request(self, exchange)
                   : 0;
    if (done < 0 || (!done && hand_off_to_python(self, exchange) < 0) || send_all_frames(self) < 0)
        return NULL;
    Py_RETURN_NONE;
}

/* Continues an exchange once the cluster has agreed on the backend of its session. This is the
 * `ResumeInC` callback of `exchange/claims_in_c.py`.
 */
static PyObject *
FastPath_after_claim(FastPath *self, PyObject *args)
{
    PyObject *claim, *result;
    int fd;
    if (!PyArg_ParseTuple(args, "iOO", &fd, &claim, &result) ||
        continue_after_claim(self, fd, claim, result) < 0 || send_all_frames(self) < 0)
        return NULL;
    Py_RETURN_NONE;
}

static PyMethodDef FastPath_methods[] = {
    {"serve", (PyCFunction)FastPath_serve, METH_O, serve_doc},
    {"leave", (PyCFunction)FastPath_leave, METH_O, leave_doc},
    {"native_clients", (PyCFunction)make_native_clients, METH_NOARGS, NULL},
    {"take_check", (PyCFunction)take_check, METH_O, NULL},
    {"accept", (PyCFunction)FastPath_accept, METH_VARARGS, NULL},
    {"begin", (PyCFunction)FastPath_begin, METH_VARARGS, NULL},
    {"own_flow", (PyCFunction)FastPath_own_flow, METH_VARARGS, NULL},
    {"connect", (PyCFunction)FastPath_connect, METH_VARARGS, NULL},
    {"client_fd_of", (PyCFunction)FastPath_client_fd_of, METH_O, NULL},
    {"route_of", (PyCFunction)FastPath_route_of, METH_O, NULL},
    {"origin_of", (PyCFunction)FastPath_origin_of, METH_O, NULL},
    {"key_of", (PyCFunction)FastPath_key_of, METH_O, NULL},
    {"relay", (PyCFunction)FastPath_relay, METH_VARARGS, NULL},
    {"_after_claim", (PyCFunction)FastPath_after_claim, METH_VARARGS, NULL},
    {"check", (PyCFunction)FastPath_check, METH_VARARGS, NULL},
    {"_on_left_queue", (PyCFunction)FastPath_after_queue, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef FastPath_members[] = {
    {"ends", T_INT, offsetof(FastPath, ends), READONLY,
     "Connections that have ended in the last batch."},
    {"stalled", T_INT, offsetof(FastPath, stalled_exchanges), READONLY,
     "Exchanges that wait for a slow client or backend."},
    {"failed", T_OBJECT, offsetof(FastPath, failed), READONLY, "Descriptor and handler."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject FastPath_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "meshlb.proxy._fast_path.FastPath",
    .tp_basicsize = sizeof(FastPath),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)FastPath_init,
    .tp_dealloc = (destructor)FastPath_dealloc,
    .tp_traverse = (traverseproc)FastPath_traverse,
    .tp_clear = (inquiry)FastPath_clear,
    .tp_methods = FastPath_methods,
    .tp_members = FastPath_members,
};
