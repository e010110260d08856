#include "http_opening.h"

#include "../http1_exchange.h"
#include "../http2/connection.h"
#include "../tls_syntax.h"
#include "../websocket.h"

#include <poll.h>
#include <structmember.h>
#include <sys/socket.h>

/* The handshake -------------------------------------------------------------------------------- */

/* Continues after a handshake: here with HTTP, and otherwise in Python. */
static int
finish_handshake(FastPath *self, HttpClient *client)
{
    PyObject *opening = (PyObject *)client->opening;
    const ListenerClients *clients = clients_of(client->opening->context);
    if (clients->draining || clients->parking)
        return call(self, (PyObject *)client, "advance", NULL);
    PyObject *agreed = call_method(opening, "agreed", "OO", client->channel, client->address);
    if (agreed == NULL)
        return -1;
    if (agreed == Py_None) {
        Py_DECREF(agreed);
        spend_http_client(client);
        return succeeded(call_method(opening, "serve", "OOO", client->channel, client->address,
                                     client->address_pair));
    }
    PyObject *address, *session;
    int result = -1;
    if (PyArg_ParseTuple(agreed, "SO", &address, &session)) {
        Py_SETREF(client->address, Py_NewRef(address));
        client->opening->handshakes--;
        client->stage = SPEAKS_HTTP;
        result = session == Py_None ? 0 : begin_http2(self, client, AS(Http2Session, session));
    }
    Py_DECREF(agreed);
    return result;
}

/* Returns whether a client that is still there begins with a ClientHello. */
static int
begins_tls(const HttpClient *client)
{
    char first = HANDSHAKE_RECORD;
    return (client->has_waited || recv(client->fd, &first, 1, MSG_PEEK) == 1) &&
           first == HANDSHAKE_RECORD && poll(&(struct pollfd){client->fd, POLLRDHUP, 0}, 1, 0) == 0;
}

static int
take_handshake_step(FastPath *self, HttpClient *client)
{
    if (client->channel == NULL) {
        if (!begins_tls(client))
            return call(self, (PyObject *)client, "advance", NULL);
        client->channel = call_method((PyObject *)client->opening, "wrap", "i", client->fd);
        if (client->channel == NULL) { /* It has closed the connection. */
            spend_http_client(client);
            return -1;
        }
        client->records = (TlsRecords *)GET(channel, records, client->channel);
        assert(Py_IS_TYPE(client->records, &TlsRecords_Type));
    }
    switch (shake_hands(client->records)) {
    case 0:
        return finish_handshake(self, client);
    case EPOLLIN:
        return 0;
    case EPOLLOUT:
        return call(self, (PyObject *)client, "advance", NULL);
    case EPOLLERR:
        return call(self, (PyObject *)client, "on_tls_error", NULL);
    default:
        return call(self, (PyObject *)client, "on_broken", NULL);
    }
}

/* Takes `client` out of the reactor, and stops its clock. */
static int
await_turn(FastPath *self, HttpClient *client)
{
    client->stage = AWAITS_TURN;
    return unwatch(self, client->fd) < 0 ? -1 : check_native_at(&client->native, Py_HUGE_VAL);
}

/* Lets a new client wait for its first turn, and returns 1; 0 if no ClientHello has arrived. */
static int
join_overload_queue(FastPath *self, HttpClient *client)
{
    char *hello = self->in; /* No request is being read while a client connects. */
    ssize_t size = recv(client->fd, hello, Py_MIN(PEEKED_BYTES, READ_BYTES), MSG_PEEK);
    if (size <= 0 || hello[0] != HANDSHAKE_RECORD)
        return 0;
    client->has_waited = 1;
    PyObject *resumes = boolean(offers_ticket((Span){hello, size}));
    int failed =
        await_turn(self, client) < 0 || sync_reactor(self) < 0 ||
        succeeded(call_method(client->opening->overload_queue, "join", "OO", client, resumes)) < 0;
    return failed ? -1 : 1;
}

/* Calls a method of the scheduler with the client's next step. */
static PyObject *
ask_scheduler(HttpClient *client, const char *method)
{
    return call_method(client->opening->scheduler, method, "NO",
                       get_attribute((PyObject *)client, "take_turn"),
                       client->channel == NULL ? FIRST_STEP_OBJECT : NEXT_STEP_OBJECT);
}

/* Takes the next step now, or when the scheduler allows it. */
static int
continue_handshake(FastPath *self, HttpClient *client)
{
    client->progress_at = self->now_s;
    PyObject *is_done = sync_reactor(self) < 0 ? NULL : ask_scheduler(client, "try_now");
    if (is_done != Py_False)
        return succeeded(is_done);
    Py_DECREF(is_done);
    if (client->channel != NULL)
        return await_turn(self, client) < 0 ? -1 : succeeded(ask_scheduler(client, "enqueue"));
    int waits = join_overload_queue(self, client);
    return waits ? Py_MIN(waits, 0) : take_handshake_step(self, client);
}

/* The client ----------------------------------------------------------------------------------- */

static int
on_http_event(FastPath *self, Native *native, int fd, uint32_t mask)
{
    HttpClient *client = (HttpClient *)native;
    assert(exchange_at(self, fd) == NULL || client->session != NULL);
    if (fd != client->fd)
        return take_bare_event(self, exchange_at(self, client->fd), mask);
    int done = 0;
    if ((mask & EPOLLIN) && is_in_handshake(client))
        return continue_handshake(self, client);
    if (mask & EPOLLIN)
        done = client->session != NULL ? receive_native_frames(self, client)
                                       : receive_request(self, fd, (PyObject *)client);
    /* The next batch has the event again. */
    return done ? Py_MIN(done, 0) : http_client_to_python(self, native);
}

static const NativeKind HTTP_CLIENT = {.size_bytes = sizeof(HttpClient),
                                       .on_event = on_http_event,
                                       .on_due = http_client_is_due,
                                       .to_python = http_client_to_python,
                                       .abort = abort_http_client,
                                       .clear = clear_http_client};

/* Returns whether an attribute is true; -1 with an exception. */
static int
is_set(PyObject *object, const char *name)
{
    PyObject *value = get_attribute(object, name);
    int is_true = value == Py_True;
    return succeeded(value) < 0 ? -1 : is_true;
}

/* Lets a new client join the reactor, or the queue of an overloaded process. */
static int
enter_http_client(FastPath *self, HttpClient *client)
{
    int has_tls = client->opening->has_tls;
    int is_secure = has_tls || client->address_pair == Py_None
                        ? has_tls
                        : is_set(client->address_pair, "secure");
    int is_calm = has_tls ? is_set(client->opening->scheduler, "is_idle") : 1;
    if (is_secure < 0 || is_calm < 0)
        return -1;
    client->is_secure = (char)is_secure;
    /* In a crowd, the ClientHello is here already, and the reactor would only report that. */
    int waits = is_calm ? 0 : join_overload_queue(self, client);
    return waits ? Py_MIN(waits, 0) : watch_native(self, &client->native, client->fd, EPOLLIN);
}

int
begin_http_client(FastPath *self, HttpOpening *opening, int fd, PyObject *peer,
                  PyObject *address_pair)
{
    const ListenerClients *clients = clients_of(opening->context);
    if (clients->draining || clients->parking)
        return 0;
    double check_at = self->now_s + (opening->has_tls ? opening->brief_s : opening->recheck_s);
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
    Py_INCREF(client);
    int failed = enter_http_client(self, client) < 0 && report_failure((PyObject *)client) < 0;
    Py_DECREF(client);
    return failed ? -1 : 1;
}

/* The client as Python sees it: a `QueuedClient` ----------------------------------------------- */

static int
end_wait(FastPath *self, HttpClient *client)
{
    if (follow_reactor(self) < 0)
        return -1;
    client->stage = IN_HANDSHAKE;
    client->check_at += self->now_s - client->progress_at;
    client->progress_at = self->now_s;
    return check_native_at(&client->native, client->check_at) < 0
               ? -1
               : watch_native(self, &client->native, client->fd, EPOLLIN);
}

static PyObject *
HttpClient_take_turn(HttpClient *client, PyObject *Py_UNUSED(nothing))
{
    if (client->native.successor != NULL)
        return call_method(client->native.successor, "take_turn", NULL);
    FastPath *self = client->native.among == NULL ? NULL : client->native.among->fast_path;
    if (self != NULL && ((client->stage == AWAITS_TURN && end_wait(self, client) < 0) ||
                         take_handshake_step(self, client) < 0))
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *
HttpClient_on_left(HttpClient *client, PyObject *Py_UNUSED(event))
{
    return call_method((PyObject *)client->opening, "on_left", "O", client);
}

static PyObject *
HttpClient_abort(HttpClient *client, PyObject *Py_UNUSED(nothing))
{
    return client->native.successor != NULL
               ? call_method(client->native.successor, "abort", NULL)
               : call_method((PyObject *)&Native_Type, "abort", "O", client);
}

static PyObject *
HttpClient_shed(HttpClient *client, PyObject *nothing)
{
    client->stage = IN_HANDSHAKE; /* It has left the queue. */
    return HttpClient_abort(client, nothing);
}

static PyObject *
HttpClient_is_idle(HttpClient *client, void *Py_UNUSED(closure))
{
    const NativeClients *among = client->native.among;
    return PyBool_FromLong(among != NULL && client->stage == SPEAKS_HTTP &&
                           client->kept_head == NULL &&
                           exchange_at(among->fast_path, client->fd) == NULL);
}

/* Looks for all that the struct lacks in its successor. */
static PyObject *
HttpClient_getattro(HttpClient *client, PyObject *name)
{
    PyObject *found = PyObject_GenericGetAttr((PyObject *)client, name);
    if (found != NULL || PyUnicode_FindChar(name, '_', 0, 1, 1) == 0)
        return found;
    PyErr_Clear();
    const NativeClients *among = client->native.among;
    PyObject *successor = as_python(among == NULL ? NULL : among->fast_path, (PyObject *)client);
    return successor == NULL ? NULL : PyObject_GetAttr(successor, name);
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
