/* Counts the requests that use a backend, and takes and returns its HTTP/1.1 connections.
 *
 * A configured backend is one as the configuration names it. Each address of its host name is a
 * `Backend` of its own, but they share its count and its `capacity`: the limit, with its queue.
 */

#include "connections.h"

#include "../plan/steps.h"
#include "../python_objects.h"
#include "../sockets.h"

int
add_to_connection_count(PyObject *backend, int delta)
{
    PyObject *configured_backend = GET(backend, configured_backend, backend);
    /* The processes of a node see each other's counts through shared memory. */
    PyObject *shared_count =
        AS(SharedCounts, GET(backend, shared_counts, configured_backend))->connections;
    if (shared_count != Py_None)
        *(int *)PyMemoryView_GET_BUFFER(shared_count)->buf += delta;
    return ADD_INTEGER(backend, connections, configured_backend, delta);
}

void
count_activity(PyObject *backend, int is_reused)
{
    PyObject *cells = AS(SharedCounts, GET(backend, shared_counts, backend))->activity;
    ((double *)PyMemoryView_GET_BUFFER(cells)->buf)[is_reused]++;
}

/* Returns whether queued requests wait for a free connection slot at `configured_backend`, and no
 * wake-up of the queue is scheduled yet. The `redispatchable` ones are the pool's queued requests
 * that may go to another backend.
 */
static int
has_queue_to_wake(PyObject *configured_backend)
{
    PyObject *capacity = GET(backend, capacity, configured_backend);
    return capacity != Py_None && !AS(Capacity, capacity)->will_admit &&
           (PyDict_GET_SIZE(AS(Capacity, capacity)->waiting) ||
            PyDict_GET_SIZE(AS(Capacity, capacity)->redispatchable));
}

int
backend_has_capacity(FastPath *self, PyObject *configured_backend)
{
    PyObject *capacity = GET(backend, capacity, configured_backend);
    if (capacity == Py_None)
        return 1; /* The backend has no limit. */
    if (PyDict_GET_SIZE(AS(Capacity, capacity)->waiting))
        return 0; /* Do not overtake the queued requests. */

    /* For a short time, this process may use its share of the limit without checking what the other
     * processes use. Beyond that share, Python decides. */
    if (self->now_s < AS(Capacity, capacity)->quota_valid_until &&
        INTEGER(backend, connections, configured_backend) < AS(Capacity, capacity)->process_quota)
        return 1;
    PyObject *is_full = PyObject_GetAttr(capacity, IS_FULL_OBJECT);
    Py_XDECREF(is_full);
    return is_full == Py_False;
}

int
end_backend_use(FastPath *self, PyObject *backend, int status)
{
    /* After a good response from a backend without recent failures, its health does not change. So
     * Python's `leave`, which also lowers the count, is needed only if queued requests have to be
     * woken.
     */
    if (status < FAILURE_STATUS_MIN && !INTEGER(backend, failures, backend))
        return has_queue_to_wake(GET(backend, configured_backend, backend))
                   ? call_python(self, backend, "leave", NULL)
                   : add_to_connection_count(backend, -1);

    /* Pass the status to Python's passive health check. */
    PyObject *arguments =
        Py_BuildValue("(N)", PyObject_CallFunction(BackendOutcome_OBJECT, "i", status));
    int result = arguments == NULL ? -1 : call_python(self, backend, "leave", arguments);
    Py_XDECREF(arguments);
    return result;
}

int
end_backend_use_after_error(FastPath *self, PyObject *backend)
{
    PyObject *error_type, *error, *traceback;
    PyErr_Fetch(&error_type, &error, &traceback);
    end_backend_use(self, backend, 0);
    PyErr_Restore(error_type, error, traceback);
    return -1;
}

/* Returns the list of idle backend connections that belong to the client of `connection`, because
 * their PROXY header has named that client.
 */
static inline PyObject *
proxy_header_upstreams_of(PyObject *connection)
{
    return (PyObject *)Py_TYPE(connection) == http2_class
               ? GET(http2, proxy_header_upstreams, connection)
               : GET(connection, proxy_header_upstreams, connection);
}

/* Returns whether the idle connection `upstream` can carry a request without further checks in
 * Python; see rules 7 to 11 in `reuse.py`. `has_waited` says that the request was held, for example
 * in a queue.
 *
 * A backend may close an idle connection just as a request is sent on it. So the test is stricter
 * for a request that cannot be sent again.
 */
static int
is_safe_to_reuse(FastPath *self, PyObject *upstream, int is_repeatable, int has_waited)
{
    double idle_s = self->now_s - NUMBER(stream, progress_at, upstream);
    double idle_s_max = NUMBER(upstream, idle_s_max, upstream);
    if (idle_s >= idle_s_max || GET(stream, closed, upstream) != Py_False ||
        GET(stream, backlog, upstream) != Py_None)
        return 0;

    /* Unless the request has waited, epoll has only just reported the closed connections, so the
     * system call that checks the socket can be saved. */
    if (is_repeatable)
        return !has_waited || is_open_and_drained(upstream);

    /* If the backend has stated no time-out in Keep-Alive, assume a short one. */
    int has_stated_timeout = idle_s_max != Py_HUGE_VAL;
    return (idle_s < ASSUMED_IDLE_TIMEOUT_S || has_stated_timeout) && is_open_and_drained(upstream);
}

PyObject *
acquire_http1_upstream(FastPath *self, const Client *client, PyObject *session,
                       const Request *request, int has_waited)
{
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    PyObject *idle = GET(backend, idle, backend);
    /* A PROXY header names one client, so only that client's own connections can be reused. */
    if (GET(backend, proxy_protocol, GET(backend, configured_backend, backend)) != Py_None) {
        PyObject *connection = ensure_python_connection(self, client->connection);
        if (connection == NULL)
            return NULL;
        idle = proxy_header_upstreams_of(connection);
    }

    /* Try the most recently used idle connection. A WebSocket always gets a new one. */
    if (PyList_GET_SIZE(idle) && !request->opens_websocket) {
        PyObject *newest = PyList_GET_ITEM(idle, PyList_GET_SIZE(idle) - 1);
        /* Leave the request to Python if that connection speaks HTTP/2, or C cannot do its I/O. */
        if ((PyObject *)Py_TYPE(newest) != upstream_class ||
            (GET(stream, closed, newest) == Py_False && !supports_native_io(newest)))
            return NULL;
        if (GET(upstream, backend, newest) == backend &&
            is_safe_to_reuse(self, newest, request->is_repeatable, has_waited)) {
            Py_INCREF(newest);
            if (drop_last(idle) < 0 || add_to_connection_count(backend, 1) < 0)
                Py_CLEAR(newest);
            return newest;
        }
    }

    /* Let Python find another idle connection, or open a new one. */
    if (sync_reactor(self) < 0)
        return NULL;
    PyObject *connector = PyTuple_GET_ITEM(session, CONNECTOR);
    int has_more_body = !request->body_state.is_complete;
    PyObject *upstream =
        request->opens_websocket
            ? call_method(connector, "open_for_upgrade", "OO", backend, client->connection)
            : call_method(connector, "take_http1", "OOOOO", backend, client->connection,
                          boolean(request->is_repeatable), boolean(has_more_body),
                          boolean(has_waited));
    if (upstream == Py_None)
        Py_CLEAR(upstream);
    return upstream;
}

int
release_http1_upstream(FastPath *self, PyObject *connection, PyObject *upstream,
                       const Response *response)
{
    PyObject *idle = GET(backend, idle, GET(upstream, backend, upstream));
    if (response->closes_connection || PyList_GET_SIZE(idle) >= IDLE_CONNECTIONS_MAX)
        return call_python(self, upstream, "close", NULL);

    /* Remember the idle time-out that the backend has stated in Keep-Alive. */
    if (NUMBER(upstream, idle_s_max, upstream) != idle_s_max(response) &&
        SET_NUMBER(upstream, idle_s_max, upstream, idle_s_max(response)) < 0)
        return -1;
    /* When a connection is kept for the first time, turn on TCP_NODELAY and TCP keepalive. */
    if (GET(upstream, reused, upstream) != Py_True &&
        call_python(self, upstream, "prepare", NULL) < 0)
        return -1;
    SET(upstream, reused, upstream, Py_True);

    /* A private connection may serve only this client, whom its PROXY header has named. */
    int is_private = GET(upstream, is_private, upstream) == Py_True;
    return PyList_Append(is_private ? proxy_header_upstreams_of(connection) : idle, upstream);
}
