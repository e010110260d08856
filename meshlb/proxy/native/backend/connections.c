#include "connections.h"

#include "../plan/steps.h"
#include "../python_objects.h"
#include "../sockets.h"

int
count_use(PyObject *backend, int by)
{
    PyObject *configured_backend = GET(backend, configured_backend, backend);
    PyObject *shared_count = GET(backend, shared_count, configured_backend);
    if (shared_count != Py_None)
        *(int *)PyMemoryView_GET_BUFFER(shared_count)->buf += by;
    return ADD_INTEGER(backend, connections, configured_backend, by);
}

/* Returns whether Python has yet to be told of a free place at `configured_backend`, for requests
 * that wait. */
static int
is_awaited(PyObject *configured_backend)
{
    PyObject *capacity = GET(backend, capacity, configured_backend);
    return capacity != Py_None && !AS(Capacity, capacity)->will_admit &&
           (PyDict_GET_SIZE(AS(Capacity, capacity)->waiting) ||
            PyDict_GET_SIZE(AS(Capacity, capacity)->redispatchable));
}

int
has_room(FastPath *self, PyObject *configured_backend)
{
    PyObject *capacity = GET(backend, capacity, configured_backend);
    if (capacity == Py_None)
        return 1;
    if (PyDict_GET_SIZE(AS(Capacity, capacity)->waiting))
        return 0;
    if (self->now_s < AS(Capacity, capacity)->part_until &&
        INTEGER(backend, connections, configured_backend) < AS(Capacity, capacity)->part)
        return 1;
    PyObject *is_full = PyObject_GetAttr(capacity, IS_FULL_OBJECT);
    Py_XDECREF(is_full);
    return is_full == Py_False;
}

int
leave_backend(FastPath *self, PyObject *backend, int status)
{
    if (status < FAILURE_STATUS_MIN && !INTEGER(backend, failures, backend))
        return is_awaited(GET(backend, configured_backend, backend))
                   ? call(self, backend, "leave", NULL)
                   : count_use(backend, -1);
    PyObject *arguments =
        Py_BuildValue("(N)", PyObject_CallFunction(BackendOutcome_OBJECT, "i", status));
    int result = arguments == NULL ? -1 : call(self, backend, "leave", arguments);
    Py_XDECREF(arguments);
    return result;
}

int
leave_backend_after_error(FastPath *self, PyObject *backend)
{
    PyObject *kind, *error, *traceback;
    PyErr_Fetch(&kind, &error, &traceback);
    leave_backend(self, backend, 0);
    PyErr_Restore(kind, error, traceback);
    return -1;
}

/* Returns the idle connections whose PROXY header has named the client of `connection`. */
static inline PyObject *
proxy_header_upstreams_of(PyObject *connection)
{
    return (PyObject *)Py_TYPE(connection) == http2_class
               ? GET(http2, proxy_header_upstreams, connection)
               : GET(connection, proxy_header_upstreams, connection);
}

/* Returns whether `upstream`, which is idle, can take a request without a closer look.
 *
 * A request that cannot be sent again goes only where the backend is sure to take it. */
static int
is_ready(FastPath *self, PyObject *upstream, int is_repeatable, int has_waited)
{
    double idle_s = self->now_s - NUMBER(stream, progress_at, upstream);
    double idle_s_max = NUMBER(upstream, idle_s_max, upstream);
    if (idle_s >= idle_s_max || GET(stream, closed, upstream) != Py_False ||
        GET(stream, backlog, upstream) != Py_None)
        return 0;
    if (is_repeatable)
        return !has_waited || is_silent(upstream);
    return (idle_s < UNSTATED_IDLE_S || idle_s_max != Py_HUGE_VAL) && is_silent(upstream);
}

PyObject *
take_connection(FastPath *self, const Client *client, PyObject *session, const Request *request,
                int has_waited)
{
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    PyObject *idle = GET(backend, idle, backend);
    if (GET(backend, proxy_protocol, GET(backend, configured_backend, backend)) != Py_None) {
        PyObject *connection = as_python(self, client->connection);
        if (connection == NULL)
            return NULL;
        idle = proxy_header_upstreams_of(connection);
    }
    if (PyList_GET_SIZE(idle) && !request->opens_websocket) {
        PyObject *last = PyList_GET_ITEM(idle, PyList_GET_SIZE(idle) - 1);
        if ((PyObject *)Py_TYPE(last) != upstream_class ||
            (GET(stream, closed, last) == Py_False && !is_usable(last)))
            return NULL;
        if (GET(upstream, backend, last) == backend &&
            is_ready(self, last, request->is_repeatable, has_waited)) {
            Py_INCREF(last);
            if (drop_last(idle) < 0 || count_use(backend, 1) < 0)
                Py_CLEAR(last);
            return last;
        }
    }
    if (sync_reactor(self) < 0)
        return NULL;
    PyObject *connector = PyTuple_GET_ITEM(session, CONNECTOR);
    PyObject *upstream =
        request->opens_websocket
            ? call_method(connector, "open_for_upgrade", "OO", backend, client->connection)
            : call_method(connector, "take_http1", "OOOOO", backend, client->connection,
                          boolean(request->is_repeatable), boolean(!request->rest.is_over),
                          boolean(has_waited));
    if (upstream == Py_None)
        Py_CLEAR(upstream);
    return upstream;
}

int
release(FastPath *self, PyObject *connection, PyObject *upstream, const Response *response)
{
    PyObject *idle = GET(backend, idle, GET(upstream, backend, upstream));
    if (response->closes || PyList_GET_SIZE(idle) >= IDLE_CONNECTIONS_MAX)
        return call(self, upstream, "close", NULL);
    if (NUMBER(upstream, idle_s_max, upstream) != idle_s_max(response) &&
        SET_NUMBER(upstream, idle_s_max, upstream, idle_s_max(response)) < 0)
        return -1;
    if (GET(upstream, reused, upstream) != Py_True && call(self, upstream, "prepare", NULL) < 0)
        return -1;
    SET(upstream, reused, upstream, Py_True);
    return PyList_Append(GET(upstream, is_private, upstream) == Py_True
                             ? proxy_header_upstreams_of(connection)
                             : idle,
                         upstream);
}
