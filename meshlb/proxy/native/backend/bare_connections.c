/* Opens backend connections for WebSockets. Such a bare connection is only a socket, without a
 * Python object; the client's C struct receives its events. A `session` is the routing decision
 * for a request, a tuple.
 */

#include "bare_connections.h"

#include "../clients/http_client.h"
#include "../clients/tcp.h"
#include "../plan/steps.h"
#include "connections.h"

#include <sys/socket.h>

/* Starts the exchange of `outgoing` on the new connection `bare`. The request is sent at once if
 * possible, and otherwise held until the socket is writable.
 *
 * Returns 1, or -1 with an exception set. It returns 0 if no exchange was started; then the caller
 * closes the connection.
 */
static int
begin_bare_exchange(FastPath *self, const Client *client, PyObject *session,
                    OutgoingRequest *outgoing, BareConnection bare)
{
    HttpClient *client_struct = (HttpClient *)client->connection;
    Span request = outgoing->unsent;
    char *held_copy = NULL;
    Exchange *reserved = reserve_exchange(self, client->fd, bare.fd, outgoing->head);
    if (reserved == NULL)
        return 0;

    /* If the socket is still connecting, the send would block, and the request has to be held. Give
     * up after any other error, or a partial send. */
    ssize_t sent = send(bare.fd, request.at, request.size, MSG_NOSIGNAL);
    if (sent != (ssize_t)request.size &&
        (!would_block(sent) || !(held_copy = PyMem_Malloc(request.size)))) {
        recycle_exchange(self, reserved);
        return 0;
    }

    Exchange *exchange = start_exchange(self, reserved, client, session, outgoing);
    exchange->bare_connection = bare;
    exchange->sent_in_batch = self->batch;
    Py_INCREF(bare.plan);
    if (held_copy != NULL)
        exchange->pending.message =
            (Span){memcpy(held_copy, request.at, request.size), request.size};
    outgoing->unsent.size = 0;

    /* Wait for the response; or, with a held request, for the connection and its time-out. */
    int failed =
        add_to_connection_count(bare.plan->backend, 1) < 0 ||
        watch_native(self, &client_struct->native, bare.fd, held_copy ? EPOLLOUT : EPOLLIN) < 0 ||
        (held_copy && check_http_client_by(client_struct, self->now_s + bare.plan->connect_s) < 0);
    return failed ? -1 : 1;
}

int
open_bare_connection(FastPath *self, const Client *client, PyObject *session,
                     OutgoingRequest *outgoing)
{
    PyObject *connection = client->connection;
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    const HttpClient *client_struct = native_client_of(&connection);
    /* An ordinary connection is needed if the client has a Python object, if the request has waited
     * (and so has an exchange already), or if the backend expects a PROXY header. */
    if (client_struct == NULL || outgoing->exchange != NULL ||
        GET(backend, proxy_protocol, GET(backend, configured_backend, backend)) != Py_None)
        return 0;

    /* The plan tells C how to connect. It is None if Python has to check the request. */
    PyObject *plan =
        call_method((PyObject *)client_struct->opening, "websocket_plan", "OOO",
                    outgoing->facts->route, backend, PyTuple_GET_ITEM(session, DECISION));
    if (plan == NULL || plan == Py_None)
        return discard_result(plan);

    BareConnection bare = {.plan = AS(TunnelPlan, plan),
                           .fd = connect_by_plan(self, AS(TunnelPlan, plan))};
    int done = bare.fd < 0 ? 0 : begin_bare_exchange(self, client, session, outgoing, bare);
    if (!done && bare.fd >= 0)
        close(bare.fd);
    Py_DECREF(plan);
    return done;
}

int
send_by_bare_connection(FastPath *self, Exchange *exchange)
{
    Span held = exchange->pending.message;
    ssize_t sent = send(exchange->bare_connection.fd, held.at, held.size, MSG_NOSIGNAL);
    if (sent <= 0)
        return 0;

    exchange->pending.message = NO_SPAN; /* This marks the request as sent. */
    exchange->connect_s = self->now_s - exchange->request_at;
    exchange->sent_in_batch = self->batch;
    int result;
    if ((size_t)sent < held.size) /* Python sends the remainder. */
        result = hand_off_with_unsent(self, exchange, without_first(held, sent));
    else
        result = watch_native(self, (Native *)exchange->connection, exchange->bare_connection.fd,
                              EPOLLIN);
    PyMem_Free((void *)held.at);
    return result < 0 ? -1 : 1;
}
