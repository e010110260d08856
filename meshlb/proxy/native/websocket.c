#include "websocket.h"

#include "backend/responses.h"
#include "http1_syntax.h"
#include "plan/answers.h"
#include "plan/decisions.h"
#include "plan/facts.h"
#include "plan/heads.h"
#include "plan/response.h"
#include "plan/steps.h"
#include "python_objects.h"
#include "sockets.h"
#include "span.h"

/* Writes to `out` what the client gets of the `size` bytes in `in`; NULL: for Python. */
static char *
write_switch(FastPath *self, Flight *flight, size_t size, Switch *accepted)
{
    Head head = {.begin = self->out, .end = read_switch(self->in, size, self->out, accepted)};
    Span cookie_lines = span_at(flight->session, COOKIE_LINES);
    if (head.end == NULL || cookie_lines.size > (size_t)READ_BYTES)
        return NULL;
    head.limit = head.end; /* A step that lengthens the head leaves the response to Python. */
    flight->response = (Response){.status = SWITCHING_PROTOCOLS, .may_begin_login = 1};
    PyObject *steps = AS(Plan, GET(route, plan, flight->facts.route))->switching;
    if (take_response_steps(self, flight, &head, steps) <= 0 || head.is_for_python)
        return NULL;
    return end_switch(append(head.end, cookie_lines.at, cookie_lines.size), accepted);
}

/* Returns the `OpenedWebSocket` of `flight`; NULL with an exception. */
static PyObject *
describe_websocket(const Flight *flight, size_t early_bytes)
{
    const Facts *facts = &flight->facts;
    return PyObject_CallFunction(
        OpenedWebSocket_OBJECT, "OOOy#y#dy#n", PyTuple_GET_ITEM(flight->session, BACKEND),
        PyTuple_GET_ITEM(flight->session, DECISION), facts->route, flight->head,
        (Py_ssize_t)flight->head_bytes, user_of(facts).at, (Py_ssize_t)user_of(facts).size,
        flight->asked_at, facts->request_id, (Py_ssize_t)facts->request_id_bytes,
        (Py_ssize_t)early_bytes);
}

/* Ends `flight`, and gives its connections to a tunnel; -1 with an exception. */
static int
begin_tunnel(FastPath *self, Flight *flight, Span unsent, size_t early_bytes)
{
    if (sync_reactor(self) < 0 || (unsent.size && as_python(self, flight->connection) == NULL))
        return -1;
    PyObject *opened = describe_websocket(flight, early_bytes), *done;
    if (opened == NULL)
        return -1;
    PyObject *connection = Py_NewRef(flight->connection), *upstream = Py_NewRef(flight->upstream);
    HttpClient *client = struct_in(&connection);
    SET(stream, progress_at, upstream, self->now);
    end_flight(self, flight);
    if (client == NULL) {
        SET(connection, phase, connection, HEAD_OBJECT);
        done = PyObject_CallMethod(connection, "begin_websocket", "NNy#", opened, upstream,
                                   unsent.at, (Py_ssize_t)unsent.size);
    }
    else {
        PyObject *sock = client->channel ? Py_NewRef(client->channel) : PyLong_FromLong(client->fd);
        spend_http_client(client);
        done = PyObject_CallMethod((PyObject *)client->opening, "begin_websocket", "NNNOO", opened,
                                   upstream, sock, client->address, boolean(client->is_secure));
    }
    Py_DECREF(connection);
    return succeeded(done);
}

int
switch_to_websocket(FastPath *self, Flight *flight, size_t size)
{
    PyObject *counts = counts_to_end(flight);
    if (!size || counts == NULL)
        return 0;
    Span id; /* The line at the tunnel's end must have the same one, even if Python logs the 101. */
    if (AS(Plan, GET(route, plan, flight->facts.route))->log != Py_None &&
        !read_request_id(&self->scratch, &flight->facts, &id))
        return 0;
    Switch accepted;
    char *end = write_switch(self, flight, size, &accepted);
    if (end == NULL)
        return count(&flight->facts, COUNT_RESPONSE);
    flight->answered_at = self->now_s;
    if (count_exchange(self, flight, counts) < 0 || log_exchange(self, flight) < 0)
        return -1;
    Span unsent = send_some(flight->connection, (Span){self->out, end - self->out});
    return begin_tunnel(self, flight, unsent, accepted.early.size) < 0 ? -1 : 1;
}
