/* Continues exchanges (requests with their responses) that have waited for a claim, that is, for
 * the cluster to agree on the backend of a new session. `pin_s` adds up the time of such waits.
 */

#include "claims.h"

#include "backend/connections.h"
#include "backend/requests.h"
#include "backend/responses.h"
#include "http1_exchange.h"
#include "http2/exchange.h"

int
pause_for_claim(FastPath *self, Exchange *exchange)
{
    exchange->is_paused_for_claim = 1;
    return call_python(self, exchange->upstream, "watch_reading", Py_False);
}

/* Sends a request to the backend of `session`, on which the cluster has just agreed. Returns 1 if
 * that is done, 0 if Python has to do it (as when the backend is full), or -1 with an exception
 * set.
 */
static int
send_held_request(FastPath *self, Exchange *exchange, PyObject *session)
{
    Py_SETREF(exchange->session, Py_NewRef(session));
    if (backend_has_capacity(self,
                             GET(backend, configured_backend, PyTuple_GET_ITEM(session, BACKEND))))
        return send_waiting_request(self, exchange);
    return PyErr_Occurred() ? -1 : 0;
}

/* Forwards the `received` start of a response, which has waited for the cluster to agree on the
 * session that it begins. Returns 1, 0 or -1, like `send_held_request`.
 */
static int
send_held_response(FastPath *self, Exchange *exchange, Span received)
{
    ResponsePiece piece;
    if (exchange->is_paused_for_claim &&
        call_python(self, exchange->upstream, "watch_reading", Py_True) < 0)
        return -1;
    /* Put the bytes back into the read buffer, and parse them as if they had just arrived. */
    Writer in = input_writer(self);
    append(&in, received);
    if (!in.has_overflowed && parse_response_piece(self, exchange, received.size, &piece))
        return (exchange->stream.id ? deliver_by_http2 : deliver_by_http1)(self, exchange, &piece);
    return PyErr_Occurred() ? -1 : 0;
}

/* Returns the client's exchange that waits for `claim`, or NULL if there is none. */
static Exchange *
find_exchange_by_claim(FastPath *self, int client_fd, PyObject *claim)
{
    Exchange *exchange = exchange_at(self, client_fd);
    while (exchange != NULL && exchange->claim != claim)
        exchange = exchange->next;
    return exchange;
}

int
continue_after_claim(FastPath *self, int client_fd, PyObject *claim, PyObject *result)
{
    Exchange *exchange = find_exchange_by_claim(self, client_fd, claim);
    if (exchange == NULL)
        return 0; /* The client has gone. */
    /* `result` is the routing decision for a held request, the bytes of a held response, or None
     * if Python has to continue. */
    if (result != Py_None) {
        double earlier_pin_s = exchange->pin_s;
        exchange->pin_s += self->now_s - exchange->claim_started_at;
        Py_CLEAR(exchange->claim);
        /* Keep both connections alive. No event's handler does so here, and a Python object may
         * replace the client's struct.
         */
        PyObject *client = Py_NewRef(exchange->connection),
                 *upstream = Py_XNewRef(exchange->upstream);
        int done = PyBytes_Check(result) ? send_held_response(self, exchange, span_of(result))
                                         : send_held_request(self, exchange, result);
        Py_DECREF(client);
        Py_XDECREF(upstream);
        if (done)
            return done < 0 ? -1 : 0;

        /* C cannot continue, so restore the wait, which Python takes over with the exchange. */
        exchange->claim = Py_NewRef(claim);
        exchange->pin_s = earlier_pin_s;
    }
    return hand_off_to_python(self, exchange);
}
