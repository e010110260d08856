/* Forwards the 101 response that accepts a WebSocket over HTTP/1.1, and starts the tunnel.
 *
 * A bare connection is a socket to the backend that C has opened without a Python object; its
 * `plan` has the tunnel's settings and counters. A `Relay` is a tunnel that C serves. The `session`
 * of an exchange is its routing decision, a tuple.
 */

#include "websocket.h"

#include "backend/bare_connections.h"
#include "backend/connections.h"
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

/* Parses the 101 response, `size` bytes in `self->in`, and writes the client's version of it to
 * `self->out`. Returns those bytes, or `NO_SPAN` if Python has to forward the response.
 */
static Span
write_upgrade_response(FastPath *self, Exchange *exchange, size_t size, UpgradeResponse *accepted)
{
    EditedHead head = {.text = writer_of(self->out)};
    Span cookie_lines = span_at(exchange->session, COOKIE_LINES);
    if (!read_upgrade_response(self->in, size, &head.text, accepted))
        return NO_SPAN;

    /* Apply the route's steps for a 101. All free space is reserved, so a step that lengthens the
     * head leaves the response to Python. */
    head.reserved_bytes = free_bytes_of(&head.text);
    exchange->response = (Response){.status = SWITCHING_PROTOCOLS, .may_begin_login = 1};
    PyObject *steps = AS(Plan, GET(route, plan, exchange->facts.route))->switching;
    if (run_response_steps(self, exchange, &head, steps) <= 0 || head.needs_python)
        return NO_SPAN;

    /* Add the proxy's Set-Cookie lines, without replacing a cookie that the backend sets. */
    for (Span lines = lines_of(&head), value;
         cookie_lines.size && (value = next_set_cookie(&lines)).at != NULL;)
        cookie_lines = without_conflicting_cookie(cookie_lines, value);
    append(&head.text, cookie_lines);
    end_upgrade_response(&head.text, accepted);
    return written(&head.text);
}

/* Returns what Python needs to know of the handshake, as an `OpenedWebSocket`; or NULL with an
 * exception set. `early_bytes` is how many bytes of WebSocket frames have come with the 101.
 */
static PyObject *
describe_websocket(const Exchange *exchange, size_t early_bytes)
{
    const Facts *facts = &exchange->facts;
    return PyObject_CallFunction(
        OpenedWebSocket_OBJECT, "OOOy#y#dy#n", PyTuple_GET_ITEM(exchange->session, BACKEND),
        PyTuple_GET_ITEM(exchange->session, DECISION), facts->route, exchange->head,
        (Py_ssize_t)exchange->head_bytes, user_of(facts).at, (Py_ssize_t)user_of(facts).size,
        exchange->request_at, facts->request_id, (Py_ssize_t)facts->request_id_bytes,
        (Py_ssize_t)early_bytes);
}

/* Returns the pair (origin, tally) for the tunnel of `exchange`, or NULL with an exception set; see
 * `WebSocketPlan`.
 *
 * The origin describes the client, so that access rules can be checked again later. The tally
 * collects the tunnel's line for the access log, and is None without a log.
 */
static PyObject *
origin_and_tally(FastPath *self, const Exchange *exchange, size_t early_bytes)
{
    const HttpClient *client = (HttpClient *)exchange->connection;
    PyObject *channel = or_none(client->channel), *secure = boolean(client->is_secure);
    if (!exchange->bare_connection.plan->is_logged && exchange->facts.user == NULL) {
        PyObject *origin = Py_BuildValue("OOOy#", channel, client->address, secure, exchange->head,
                                         (Py_ssize_t)exchange->head_bytes);
        /* Without a TLS channel in them, origins can be equal, and such tunnels share one tuple. */
        if (client->channel == NULL)
            origin =
                call_method((PyObject *)exchange->bare_connection.plan, "shared", "(N)", origin);
        return Py_BuildValue("NO", origin, Py_None);
    }

    /* With an access log or a login, Python has to describe the client now, because a reload may
     * change what that depends on. */
    if (sync_reactor(self) < 0)
        return NULL;
    return call_method((PyObject *)exchange->bare_connection.plan, "describe_now", "NOOO",
                       describe_websocket(exchange, early_bytes), channel, client->address, secure);
}

/* Works like `begin_tunnel` for two connections without Python objects: the tunnel stays in C. */
static int
begin_bare_tunnel(FastPath *self, Exchange *exchange, size_t early_bytes)
{
    HttpClient *client = (HttpClient *)exchange->connection; /* It is the handler of the event. */
    TunnelPlan *plan = exchange->bare_connection.plan;
    PyObject *origin_tally_pair = origin_and_tally(self, exchange, early_bytes);
    if (origin_tally_pair == NULL)
        return -1;
    PyObject *key = PyTuple_GET_ITEM(exchange->session, SESSION_KEY);
    Relay *relay =
        make_relay(plan->tunnels, &RELAY, (PyObject *)plan, PyBytes_GET_SIZE(key) ? key : Py_None,
                   PyTuple_GET_ITEM(origin_tally_pair, 0), PyTuple_GET_ITEM(origin_tally_pair, 1));
    Py_DECREF(origin_tally_pair);
    if (relay == NULL)
        return -1;

    /* Move both sockets from the exchange and the client's struct to the relay. */
    relay->ends[CLIENT_END] = (RelayEnd){.channel = Py_XNewRef(client->channel), .fd = client->fd};
    relay->ends[BACKEND_END].fd = exchange->bare_connection.fd;
    relay->outcome_bits = early_bytes ? BACKEND_SENT : 0; /* Frames may have come with the 101. */
    relay->needs_keepalive = 1; /* The relay enables TCP keepalive at the backend's socket later. */
    plan->connects++;
    count_activity(plan->backend, 0);
    release_exchange(self, exchange);
    release_http_client(client);

    /* Make the relay the handler of both sockets, and start it. If that fails, `report_failure`
     * logs the exception and aborts the relay. */
    Py_INCREF(relay);
    int failed = set_event_handler(self, &relay->native, client->fd) < 0 ||
                 set_event_handler(self, &relay->native, relay->ends[BACKEND_END].fd) < 0;
    failed = (failed || start_relay(self, relay) < 0) && report_failure((PyObject *)relay) < 0;
    Py_DECREF(relay);
    return failed ? -1 : 0;
}

/* Ends `exchange`, and gives its two connections to a tunnel. `unsent` is the part of the 101
 * response that the client has not accepted yet. Returns 0, or -1 with an exception set.
 */
static int
begin_tunnel(FastPath *self, Exchange *exchange, Span unsent, size_t early_bytes)
{
    if (exchange->bare_connection.plan != NULL && !unsent.size)
        return begin_bare_tunnel(self, exchange, early_bytes);

    /* Python starts the tunnel, for which it needs an object for the client. */
    if (ensure_python_connection(self, exchange->connection) == NULL)
        return -1;
    PyObject *connection = Py_NewRef(exchange->connection);
    PyObject *arguments = Py_BuildValue("NOy#", describe_websocket(exchange, early_bytes),
                                        exchange->upstream, unsent.at, (Py_ssize_t)unsent.size);
    SET(connection, phase, connection, HEAD_OBJECT);
    SET(stream, progress_at, exchange->upstream, self->now);
    release_exchange(self, exchange);
    int result =
        arguments == NULL ? -1 : call_python(self, connection, "begin_websocket", arguments);
    Py_XDECREF(arguments);
    Py_DECREF(connection);
    return result;
}

int
switch_to_websocket(FastPath *self, Exchange *exchange, size_t size)
{
    PyObject *counts = counts_if_c_may_finish(exchange); /* The backend's request counters. */
    if (!size || counts == NULL)
        return 0; /* The backend has closed, or the exchange may not end in C. */

    /* Generate the request id now. The access-log line at the tunnel's end must have the same id,
     * even if Python logs the 101. */
    Span id;
    if (AS(Plan, GET(route, plan, exchange->facts.route))->log != Py_None &&
        !read_request_id(&self->scratch, &exchange->facts, &id))
        return 0;

    UpgradeResponse accepted;
    Span response = write_upgrade_response(self, exchange, size, &accepted);
    if (response.at == NULL) /* Count why Python gets the exchange; that returns 0. */
        return count_request(&exchange->facts, COUNT_RESPONSE);
    exchange->response_at = self->now_s;
    if (count_exchange(self, exchange, counts) < 0 || log_exchange(self, exchange) < 0)
        return -1;
    Span unsent = send_some(exchange->connection, response);
    return begin_tunnel(self, exchange, unsent, accepted.early_frames.size) < 0 ? -1 : 1;
}

int
on_bare_connection_event(FastPath *self, Exchange *exchange, uint32_t mask)
{
    assert(exchange != NULL && exchange->bare_connection.plan != NULL);
    ssize_t size = 0;
    int done = 0;
    if (!is_request_sent(exchange))
        done = mask == EPOLLOUT ? send_by_bare_connection(self, exchange) : 0;
    else if (mask == EPOLLIN &&
             (size = recv(exchange->bare_connection.fd, self->in, READ_BYTES, 0)) > 0)
        done = switch_to_websocket(self, exchange, size);
    if (done || PyErr_Occurred() || wrap_bare_connection(self, exchange) < 0)
        return done > 0 ? 0 : -1;

    /* Something unusual has happened, and the socket now has a Python object. */
    if (size <= 0)
        return 0; /* Nothing was read, so epoll reports the event again in the next batch. */
    PyObject *upstream = Py_NewRef(exchange->upstream);
    int failed = hand_off_to_python(self, exchange) < 0 ||
                 call_python_with_bytes(self, upstream, "received", (Span){self->in, size}) < 0;
    Py_DECREF(upstream);
    return failed ? -1 : 0;
}
