#include "claims.h"

#include "backend/connections.h"
#include "backend/requests.h"
#include "backend/responses.h"
#include "http1_exchange.h"
#include "http2/exchange.h"

int
pause_for_claim(FastPath *self, Flight *flight)
{
    flight->is_paused_for_claim = 1;
    return call(self, flight->upstream, "watch_reading", Py_False);
}

/* For the results of this function and the next, see `exchange.h`. */
static int
send_held_request(FastPath *self, Flight *flight, PyObject *session)
{
    Py_SETREF(flight->session, Py_NewRef(session));
    if (has_room(self, GET(backend, whole, PyTuple_GET_ITEM(session, BACKEND))))
        return take_turn(self, flight);
    return PyErr_Occurred() ? -1 : 0;
}

static int
send_held_response(FastPath *self, Flight *flight, Span received)
{
    Piece piece;
    assert(received.size <= (size_t)READ_BYTES);
    if (flight->is_paused_for_claim && call(self, flight->upstream, "watch_reading", Py_True) < 0)
        return -1;
    append(self->in, received.at, received.size);
    if (read_piece(self, flight, received.size, &piece))
        return (flight->stream.id ? deliver_by_http2 : deliver_by_http1)(self, flight, &piece);
    return PyErr_Occurred() ? -1 : 0;
}

static Flight *
find_claiming(FastPath *self, int client_fd, PyObject *claim)
{
    Flight *flight = flight_at(self, client_fd);
    while (flight != NULL && flight->claim != claim)
        flight = flight->next;
    return flight;
}

int
continue_after_claim(FastPath *self, int client_fd, PyObject *claim, PyObject *result)
{
    Flight *flight = find_claiming(self, client_fd, claim);
    if (flight == NULL)
        return 0; /* The client has gone. */
    if (result != Py_None) {
        double earlier_s = flight->pin_s;
        flight->pin_s += self->now_s - flight->claimed_at;
        Py_CLEAR(flight->claim);
        /* No event's handler keeps them alive, and an object may replace the client's struct. */
        PyObject *client = Py_NewRef(flight->connection), *upstream = Py_XNewRef(flight->upstream);
        int done = PyBytes_Check(result) ? send_held_response(self, flight, span_of(result))
                                         : send_held_request(self, flight, result);
        Py_DECREF(client);
        Py_XDECREF(upstream);
        if (done)
            return Py_MIN(done, 0);
        flight->claim = Py_NewRef(claim);
        flight->pin_s = earlier_s;
    }
    return resume_python(self, flight);
}
