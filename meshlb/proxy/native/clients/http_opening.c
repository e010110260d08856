/* Creates an `HttpClient` for a new connection, runs its TLS handshake, and dispatches its events.
 *
 * Calling a method that the struct lacks, such as `advance`, hands the client off: Python makes a
 * `TlsHandshake` or a connection object, and the call goes to that. See `HttpClient_getattro`.
 *
 * A client's `opening` has the settings and callbacks of its listener. Its `scheduler` spreads the
 * expensive steps of handshakes over the event loop.
 *
 * Unless they say otherwise, functions that return an int return 0, or -1 with an exception set.
 */
#include "http_opening.h"

#include "../http1_exchange.h"
#include "../http2/connection.h"
#include "../tls_syntax.h"
#include "../websocket.h"

#include <poll.h>
#include <structmember.h>
#include <sys/socket.h>

/* The handshake -------------------------------------------------------------------------------- */

/* Continues after a successful handshake: in C if the client speaks HTTP, otherwise in Python. */
static int
finish_handshake(FastPath *self, HttpClient *client)
{
    PyObject *opening = (PyObject *)client->opening;
    const ListenerClients *clients = clients_of(client->opening->context);
    /* Python serves new clients while the listener drains, or hands its clients to another process.
     */
    if (clients->draining || clients->parking)
        return call_python(self, (PyObject *)client, "advance", NULL);

    /* Python counts the handshake. It returns None if the client does not speak HTTP, and otherwise
     * the client's address with any certificate details, and its HTTP/2 session or None. */
    PyObject *negotiated =
        call_method(opening, "on_handshake_completed", "OO", client->channel, client->address);
    if (negotiated == NULL)
        return -1;
    if (negotiated == Py_None) {
        Py_DECREF(negotiated);
        release_http_client(client);
        return discard_result(call_method(opening, "serve", "OOO", client->channel, client->address,
                                          client->address_pair));
    }

    PyObject *address, *session;
    int result = -1;
    if (PyArg_ParseTuple(negotiated, "SO", &address, &session)) {
        Py_SETREF(client->address, Py_NewRef(address));
        client->opening->handshakes--;
        client->stage = SPEAKS_HTTP;
        result = session == Py_None ? 0 : begin_http2(self, client, AS(Http2Session, session));
    }
    Py_DECREF(negotiated);
    return result;
}

/* Returns whether the client's first byte begins a TLS handshake, and it has not hung up. */
static int
begins_tls(const HttpClient *client)
{
    /* The first byte of a client that was in the overload queue has been checked already. */
    char first_byte = HANDSHAKE_RECORD;
    return (client->was_queued || recv(client->fd, &first_byte, 1, MSG_PEEK) == 1) &&
           first_byte == HANDSHAKE_RECORD &&
           poll(&(struct pollfd){client->fd, POLLRDHUP, 0}, 1, 0) == 0;
}

/* Advances the handshake as far as the client's bytes allow; the first step sets up TLS. */
static int
take_handshake_step(FastPath *self, HttpClient *client)
{
    if (client->channel == NULL) {
        if (!begins_tls(client))
            return call_python(self, (PyObject *)client, "advance", NULL);
        client->channel = call_method((PyObject *)client->opening, "wrap", "i", client->fd);
        if (client->channel == NULL) { /* `wrap` has closed the connection. */
            release_http_client(client);
            return -1;
        }
        client->records = (TlsRecords *)GET(channel, records, client->channel);
        assert(Py_IS_TYPE(client->records, &TlsRecords_Type));
    }

    switch (shake_hands(client->records)) {
    case 0:
        return finish_handshake(self, client);
    case EPOLLIN: /* Wait for more bytes from the client. */
        return 0;
    case EPOLLOUT: /* The send buffer is full; Python waits for it to drain. */
        return call_python(self, (PyObject *)client, "advance", NULL);
    case EPOLLERR:
        return call_python(self, (PyObject *)client, "on_tls_error", NULL);
    default: /* The connection is lost. */
        return call_python(self, (PyObject *)client, "on_broken", NULL);
    }
}

/* Stops watching the socket of `client`, and suspends its time-out, while it waits in a queue. */
static int
suspend_handshake(FastPath *self, HttpClient *client)
{
    client->stage = HANDSHAKE_QUEUED;
    return unwatch(self, client->fd) < 0 ? -1 : set_native_deadline(&client->native, Py_HUGE_VAL);
}

/* Puts a new client into the queue of an overloaded listener. Returns 1, 0 if no ClientHello has
 * arrived, or -1 with an exception set.
 */
static int
join_overload_queue(FastPath *self, HttpClient *client)
{
    char *hello = self->in; /* This buffer is free: no request is being read during this call. */
    ssize_t size = recv(client->fd, hello, Py_MIN(PEEK_BYTES, READ_BYTES), MSG_PEEK);
    if (size <= 0 || hello[0] != HANDSHAKE_RECORD)
        return 0;
    client->was_queued = 1;
    PyObject *offers_resumption = boolean(offers_ticket((Span){hello, size}));
    int failed = suspend_handshake(self, client) < 0 || sync_reactor(self) < 0 ||
                 discard_result(call_method(client->opening->overload_queue, "join", "OO", client,
                                            offers_resumption)) < 0;
    return failed ? -1 : 1;
}

/* Calls the scheduler's `method` with the client's next handshake step, and with that step's
 * priority: a handshake that has begun goes before a new one. Returns the result of that call.
 */
static PyObject *
call_scheduler(HttpClient *client, const char *method)
{
    return call_method(client->opening->scheduler, method, "NO",
                       get_attribute((PyObject *)client, "take_turn"),
                       client->channel == NULL ? FIRST_STEP_OBJECT : NEXT_STEP_OBJECT);
}

/* Takes the next handshake step now if the scheduler allows it, or else queues the client. */
static int
continue_handshake(FastPath *self, HttpClient *client)
{
    client->progress_at = self->now_s;
    PyObject *has_run = sync_reactor(self) < 0 ? NULL : call_scheduler(client, "try_now");
    if (has_run != Py_False)
        return discard_result(has_run);
    Py_DECREF(has_run);

    /* The process is busy. A handshake that has begun waits in the scheduler, and a new one in the
     * listener's overload queue. */
    if (client->channel != NULL)
        return suspend_handshake(self, client) < 0
                   ? -1
                   : discard_result(call_scheduler(client, "enqueue"));
    int queue_result = join_overload_queue(self, client);
    return queue_result ? Py_MIN(queue_result, 0) : take_handshake_step(self, client);
}

/* The client ----------------------------------------------------------------------------------- */

/* Handles an epoll event of an `HttpClient`. */
static int
on_http_event(FastPath *self, Native *native, int fd, uint32_t mask)
{
    HttpClient *client = (HttpClient *)native;
    assert(exchange_at(self, fd) == NULL || client->session != NULL);
    /* The client is also the handler of the backend socket that C has opened for its WebSocket. */
    if (fd != client->fd)
        return on_bare_connection_event(self, exchange_at(self, client->fd), mask);
    int result = 0;
    if ((mask & EPOLLIN) && is_in_handshake(client))
        return continue_handshake(self, client);
    if (mask & EPOLLIN)
        result = client->session != NULL ? receive_native_frames(self, client)
                                         : receive_request(self, fd, (PyObject *)client);
    /* If C has not handled the event, Python takes over, and epoll reports the event again. */
    return result ? Py_MIN(result, 0) : http_client_to_python(self, native);
}

static const NativeKind HTTP_CLIENT = {.size_bytes = sizeof(HttpClient),
                                       .on_event = on_http_event,
                                       .on_deadline = on_http_client_deadline,
                                       .to_python = http_client_to_python,
                                       .abort = abort_http_client,
                                       .clear = clear_http_client};

/* Returns whether the attribute `name` of `object` is True, or -1 with an exception set. */
static int
is_attribute_true(PyObject *object, const char *name)
{
    PyObject *value = get_attribute(object, name);
    int is_true = value == Py_True;
    return discard_result(value) < 0 ? -1 : is_true;
}

/* Registers a new client with the reactor, or queues its TLS handshake if the process is busy. */
static int
register_http_client(FastPath *self, HttpClient *client)
{
    int has_tls = client->opening->has_tls;
    /* Without TLS here, a PROXY header may say that the client has used TLS to the previous proxy.
     */
    int is_secure = has_tls || client->address_pair == Py_None
                        ? has_tls
                        : is_attribute_true(client->address_pair, "secure");
    int can_start_now = has_tls ? is_attribute_true(client->opening->scheduler, "is_idle") : 1;
    if (is_secure < 0 || can_start_now < 0)
        return -1;
    client->is_secure = (char)is_secure;
    /* Under load, the ClientHello has usually arrived already, so try to queue without epoll. */
    int queue_result = can_start_now ? 0 : join_overload_queue(self, client);
    return queue_result ? Py_MIN(queue_result, 0)
                        : watch_native(self, &client->native, client->fd, EPOLLIN);
}

int
begin_http_client(FastPath *self, HttpOpening *opening, int fd, PyObject *peer,
                  PyObject *address_pair)
{
    const ListenerClients *clients = clients_of(opening->context);
    /* Python serves new clients while the listener drains, or hands its clients to another process.
     */
    if (clients->draining || clients->parking)
        return 0;
    double check_at =
        self->now_s + (opening->has_tls ? opening->hand_over_after_s : opening->recheck_s);
    HttpClient *client =
        (HttpClient *)new_native((NativeClients *)opening->native, &HTTP_CLIENT, check_at);
    if (client == NULL) {
        close(fd);
        return -1;
    }

    Py_SET_TYPE(client, &HttpClient_Type);
    client->opening = (HttpOpening *)Py_NewRef(opening);
    client->address = Py_NewRef(peer);
    client->address_pair = Py_NewRef(address_pair);
    client->progress_at = self->now_s;
    client->check_at = check_at;
    client->fd = fd;
    client->stage = opening->has_tls ? IN_HANDSHAKE : SPEAKS_HTTP;
    opening->handshakes += opening->has_tls;

    /* An abort would drop the set's reference, so hold another one. */
    Py_INCREF(client);
    int failed = register_http_client(self, client) < 0 && report_failure((PyObject *)client) < 0;
    Py_DECREF(client);
    return failed ? -1 : 1;
}

/* The methods for Python's queues; see `QueuedClient` ------------------------------------------ */

/* Resumes a queued handshake. The time in the queue does not count towards its time-out. */
static int
resume_handshake(FastPath *self, HttpClient *client)
{
    if (copy_reactor_time(self) < 0)
        return -1;
    client->stage = IN_HANDSHAKE;
    client->check_at += self->now_s - client->progress_at;
    client->progress_at = self->now_s;
    return set_native_deadline(&client->native, client->check_at) < 0
               ? -1
               : watch_native(self, &client->native, client->fd, EPOLLIN);
}

/* Takes the next handshake step; the scheduler or the overload queue calls this. */
static PyObject *
HttpClient_take_turn(HttpClient *client, PyObject *Py_UNUSED(nothing))
{
    if (client->native.python_object != NULL)
        return call_method(client->native.python_object, "take_turn", NULL);
    FastPath *self =
        client->native.client_set == NULL ? NULL : client->native.client_set->fast_path;
    if (self != NULL &&
        ((client->stage == HANDSHAKE_QUEUED && resume_handshake(self, client) < 0) ||
         take_handshake_step(self, client) < 0))
        return NULL;
    Py_RETURN_NONE;
}

/* Handles a client that hangs up while it waits in the overload queue. */
static PyObject *
HttpClient_on_left(HttpClient *client, PyObject *Py_UNUSED(event))
{
    return call_method((PyObject *)client->opening, "on_left", "O", client);
}

static PyObject *
HttpClient_abort(HttpClient *client, PyObject *Py_UNUSED(nothing))
{
    return client->native.python_object != NULL
               ? call_method(client->native.python_object, "abort", NULL)
               : call_method((PyObject *)&Native_Type, "abort", "O", client);
}

/* Closes a client that the overload queue has dropped without serving it. */
static PyObject *
HttpClient_shed(HttpClient *client, PyObject *nothing)
{
    client->stage = IN_HANDSHAKE; /* It has left the queue, so C can close it without Python. */
    return HttpClient_abort(client, nothing);
}

static PyObject *
HttpClient_is_idle(HttpClient *client, void *Py_UNUSED(closure))
{
    const NativeClients *client_set = client->native.client_set;
    return PyBool_FromLong(client_set != NULL && client->stage == SPEAKS_HTTP &&
                           client->kept_head == NULL &&
                           exchange_at(client_set->fast_path, client->fd) == NULL);
}

/* Looks up an attribute. If the struct lacks it, this hands the client off to Python, and looks it
 * up in the new object. A name that begins with an underscore causes no hand-off.
 */
static PyObject *
HttpClient_getattro(HttpClient *client, PyObject *name)
{
    PyObject *found = PyObject_GenericGetAttr((PyObject *)client, name);
    if (found != NULL || PyUnicode_FindChar(name, '_', 0, 1, 1) == 0)
        return found;
    PyErr_Clear();
    const NativeClients *client_set = client->native.client_set;
    PyObject *python_object = ensure_python_connection(
        client_set == NULL ? NULL : client_set->fast_path, (PyObject *)client);
    return python_object == NULL ? NULL : PyObject_GetAttr(python_object, name);
}

static PyMethodDef HttpClient_methods[] = {
    {"take_turn", (PyCFunction)HttpClient_take_turn, METH_NOARGS, NULL},
    {"on_left", (PyCFunction)HttpClient_on_left, METH_O, NULL},
    {"shed", (PyCFunction)HttpClient_shed, METH_NOARGS, NULL},
    {"abort", (PyCFunction)HttpClient_abort, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef HttpClient_members[] = {
    {"fd", T_INT, offsetof(HttpClient, fd), READONLY, NULL},
    {"peer_ip", T_OBJECT, offsetof(HttpClient, address), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef HttpClient_properties[] = {
    {"is_idle", (getter)HttpClient_is_idle, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

PyTypeObject HttpClient_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "meshlb.proxy._fast_path.HttpClient",
    .tp_base = &Native_Type,
    .tp_basicsize = sizeof(HttpClient),
    .tp_getattro = (getattrofunc)HttpClient_getattro,
    .tp_methods = HttpClient_methods,
    .tp_members = HttpClient_members,
    .tp_getset = HttpClient_properties,
};
