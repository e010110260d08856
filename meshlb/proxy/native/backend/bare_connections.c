#include "bare_connections.h"

#include "../clients/http_client.h"
#include "../clients/tcp.h"
#include "../plan/steps.h"
#include "connections.h"

#include <sys/socket.h>

/* Begins the exchange of `outgoing` at the new connection `bare`, which the caller closes after 0.
 */
static int
begin_bare_exchange(FastPath *self, const Client *client, PyObject *session, Outgoing *outgoing,
                    BareConnection bare)
{
    HttpClient *native = (HttpClient *)client->connection;
    Span request = outgoing->unsent;
    char *held = NULL;
    Exchange *reserved = reserve_exchange(self, client->fd, bare.fd, outgoing->head);
    if (reserved == NULL)
        return 0;
    ssize_t sent = send(bare.fd, request.at, request.size, MSG_NOSIGNAL);
    if (sent != (ssize_t)request.size &&
        (!is_early(sent) || !(held = PyMem_Malloc(request.size)))) {
        recycle_exchange(self, reserved);
        return 0;
    }
    Exchange *exchange = begin_request(self, reserved, client, session, outgoing);
    exchange->bare = bare;
    exchange->batch = self->batch;
    Py_INCREF(bare.plan);
    if (held != NULL)
        exchange->waiting.held = (Span){memcpy(held, request.at, request.size), request.size};
    outgoing->unsent.size = 0;
    int failed = count_use(bare.plan->backend, 1) < 0 ||
                 watch_native(self, &native->native, bare.fd, held ? EPOLLOUT : EPOLLIN) < 0 ||
                 (held && check_http_client_by(native, self->now_s + bare.plan->connect_s) < 0);
    return failed ? -1 : 1;
}

int
open_bare_connection(FastPath *self, const Client *client, PyObject *session, Outgoing *outgoing)
{
    PyObject *connection = client->connection, *backend = PyTuple_GET_ITEM(session, BACKEND);
    const HttpClient *native = struct_in(&connection);
    if (native == NULL || outgoing->exchange != NULL ||
        GET(backend, proxy_protocol, GET(backend, configured_backend, backend)) != Py_None)
        return 0;
    PyObject *plan =
        call_method((PyObject *)native->opening, "websocket_plan", "OOO", outgoing->facts->route,
                    backend, PyTuple_GET_ITEM(session, DECISION));
    if (plan == NULL || plan == Py_None)
        return succeeded(plan);
    BareConnection bare = {AS(TunnelPlan, plan), connect_by_plan(self, AS(TunnelPlan, plan))};
    int done = bare.fd < 0 ? 0 : begin_bare_exchange(self, client, session, outgoing, bare);
    if (!done && bare.fd >= 0)
        close(bare.fd);
    Py_DECREF(plan);
    return done;
}

int
send_by_bare_connection(FastPath *self, Exchange *exchange)
{
    Span held = exchange->waiting.held;
    ssize_t sent = send(exchange->bare.fd, held.at, held.size, MSG_NOSIGNAL);
    if (sent <= 0)
        return 0;
    exchange->waiting.held = (Span){NULL, 0};
    exchange->connect_s = self->now_s - exchange->asked_at;
    exchange->batch = self->batch;
    int result =
        (size_t)sent < held.size
            ? resume_python_with(self, exchange, without_first(held, sent))
            : watch_native(self, (Native *)exchange->connection, exchange->bare.fd, EPOLLIN);
    PyMem_Free((void *)held.at);
    return result < 0 ? -1 : 1;
}
