#include "websocket.h"

#include "backend/bare_connections.h"
#include "backend/responses.h"
#include "http1_syntax.h"
#include "clients/relay.h"
#include "plan/answers.h"
#include "plan/decisions.h"
#include "plan/facts.h"
#include "plan/heads.h"
#include "plan/response.h"
#include "plan/steps.h"
#include "plan/text_syntax.h"
#include "python_objects.h"
#include "sockets.h"
#include "span.h"

#include <sys/socket.h>

/* Writes to `out` what the client gets of the `size` bytes in `in`; absent: for Python. */
static Span
write_switch(FastPath *self, Exchange *exchange, size_t size, Switch *accepted)
{
    Head head = {.text = writer_of(self->out)};
    Span cookie_lines = span_at(exchange->session, COOKIE_LINES);
    if (!read_switch(self->in, size, &head.text, accepted))
        return NO_SPAN;
    /* A step that lengthens the head leaves the response to Python. */
    head.reserved_bytes = room_left(&head.text);
    exchange->response = (Response){.status = SWITCHING_PROTOCOLS, .may_begin_login = 1};
    PyObject *steps = AS(Plan, GET(route, plan, exchange->facts.route))->switching;
    if (take_response_steps(self, exchange, &head, steps) <= 0 || head.is_for_python)
        return NO_SPAN;
    for (Span lines = lines_of(&head), value;
         cookie_lines.size && (value = next_set_cookie(&lines)).at != NULL;)
        cookie_lines = without_replacing(cookie_lines, value);
    append(&head.text, cookie_lines);
    end_switch(&head.text, accepted);
    return written(&head.text);
}

/* Returns the `OpenedWebSocket` of `exchange`; NULL with an exception. */
static PyObject *
describe_websocket(const Exchange *exchange, size_t early_bytes)
{
    const Facts *facts = &exchange->facts;
    return PyObject_CallFunction(
        OpenedWebSocket_OBJECT, "OOOy#y#dy#n", PyTuple_GET_ITEM(exchange->session, BACKEND),
        PyTuple_GET_ITEM(exchange->session, DECISION), facts->route, exchange->head,
        (Py_ssize_t)exchange->head_bytes, user_of(facts).at, (Py_ssize_t)user_of(facts).size,
        exchange->asked_at, facts->request_id, (Py_ssize_t)facts->request_id_bytes,
        (Py_ssize_t)early_bytes);
}

/* Returns the origin and the tally for the tunnel of `exchange`; see `WebSocketPlan`. */
static PyObject *
origin_and_tally(FastPath *self, const Exchange *exchange, size_t early_bytes)
{
    const HttpClient *client = (HttpClient *)exchange->connection;
    PyObject *channel = or_none(client->channel), *secure = boolean(client->is_secure);
    if (!exchange->bare.plan->is_logged && exchange->facts.user == NULL) {
        PyObject *origin = Py_BuildValue("OOOy#", channel, client->address, secure, exchange->head,
                                         (Py_ssize_t)exchange->head_bytes);
        if (client->channel == NULL)
            origin = call_method((PyObject *)exchange->bare.plan, "shared", "(N)", origin);
        return Py_BuildValue("NO", origin, Py_None);
    }
    if (sync_reactor(self) < 0)
        return NULL;
    return call_method((PyObject *)exchange->bare.plan, "describe_now", "NOOO",
                       describe_websocket(exchange, early_bytes), channel, client->address, secure);
}

/* Does as `begin_tunnel` if neither connection has an object. */
static int
begin_bare_tunnel(FastPath *self, Exchange *exchange, size_t early_bytes)
{
    HttpClient *client = (HttpClient *)exchange->connection; /* It is the handler of the event. */
    TunnelPlan *plan = exchange->bare.plan;
    PyObject *both = origin_and_tally(self, exchange, early_bytes);
    if (both == NULL)
        return -1;
    PyObject *key = PyTuple_GET_ITEM(exchange->session, SESSION_KEY);
    Relay *relay =
        make_relay(plan->tunnels, &RELAY, (PyObject *)plan, PyBytes_GET_SIZE(key) ? key : Py_None,
                   PyTuple_GET_ITEM(both, 0), PyTuple_GET_ITEM(both, 1));
    Py_DECREF(both);
    if (relay == NULL)
        return -1;
    relay->ends[CLIENT_END] = (RelayEnd){.channel = Py_XNewRef(client->channel), .fd = client->fd};
    relay->ends[BACKEND_END].fd = exchange->bare.fd;
    relay->seen = early_bytes ? BACKEND_SENT : 0;
    relay->lacks_keep_alive = 1;
    plan->connects++;
    release_exchange(self, exchange);
    spend_http_client(client);
    Py_INCREF(relay);
    int failed = take_events(self, &relay->native, client->fd) < 0 ||
                 take_events(self, &relay->native, relay->ends[BACKEND_END].fd) < 0;
    failed = (failed || start_relay(self, relay) < 0) && report_failure((PyObject *)relay) < 0;
    Py_DECREF(relay);
    return failed ? -1 : 0;
}

/* Ends `exchange`, and gives its connections to a tunnel; -1 with an exception. */
static int
begin_tunnel(FastPath *self, Exchange *exchange, Span unsent, size_t early_bytes)
{
    if (exchange->bare.plan != NULL && !unsent.size)
        return begin_bare_tunnel(self, exchange, early_bytes);
    if (as_python(self, exchange->connection) == NULL)
        return -1;
    PyObject *connection = Py_NewRef(exchange->connection);
    PyObject *arguments = Py_BuildValue("NOy#", describe_websocket(exchange, early_bytes),
                                        exchange->upstream, unsent.at, (Py_ssize_t)unsent.size);
    SET(connection, phase, connection, HEAD_OBJECT);
    SET(stream, progress_at, exchange->upstream, self->now);
    release_exchange(self, exchange);
    int result = arguments == NULL ? -1 : call(self, connection, "begin_websocket", arguments);
    Py_XDECREF(arguments);
    Py_DECREF(connection);
    return result;
}

int
switch_to_websocket(FastPath *self, Exchange *exchange, size_t size)
{
    PyObject *counts = counts_to_end(exchange);
    if (!size || counts == NULL)
        return 0;
    Span id; /* The line at the tunnel's end must have the same one, even if Python logs the 101. */
    if (AS(Plan, GET(route, plan, exchange->facts.route))->log != Py_None &&
        !read_request_id(&self->scratch, &exchange->facts, &id))
        return 0;
    Switch accepted;
    Span response = write_switch(self, exchange, size, &accepted);
    if (response.at == NULL)
        return count(&exchange->facts, COUNT_RESPONSE);
    exchange->answered_at = self->now_s;
    if (count_exchange(self, exchange, counts) < 0 || log_exchange(self, exchange) < 0)
        return -1;
    Span unsent = send_some(exchange->connection, response);
    return begin_tunnel(self, exchange, unsent, accepted.early.size) < 0 ? -1 : 1;
}

int
take_bare_event(FastPath *self, Exchange *exchange, uint32_t mask)
{
    assert(exchange != NULL && exchange->bare.plan != NULL);
    ssize_t size = 0;
    int done = 0;
    if (!is_sent(exchange))
        done = mask == EPOLLOUT ? send_by_bare_connection(self, exchange) : 0;
    else if (mask == EPOLLIN && (size = recv(exchange->bare.fd, self->in, READ_BYTES, 0)) > 0)
        done = switch_to_websocket(self, exchange, size);
    if (done || PyErr_Occurred() || make_upstream(self, exchange) < 0)
        return done > 0 ? 0 : -1;
    if (size <= 0)
        return 0; /* The next batch has the event again. */
    PyObject *upstream = Py_NewRef(exchange->upstream);
    int failed = resume_python(self, exchange) < 0 ||
                 call_with_bytes(self, upstream, "received", (Span){self->in, size}) < 0;
    Py_DECREF(upstream);
    return failed ? -1 : 0;
}
