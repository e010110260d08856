/* An exchange with a backend: the request of a known session, and its response. */

/* Changes how many exchanges use a backend; -1 with an exception. */
static int
count_use(PyObject *backend, int by)
{
    PyObject *whole = GET(backend, whole, backend);
    if (GET(backend, occupancy, whole) != Py_None) {
        PyObject *done = PyObject_CallMethod(whole, by > 0 ? "enter" : "leave", NULL);
        Py_XDECREF(done);
        return done == NULL ? -1 : 0;
    }
    PyObject *sum = PyLong_FromLong(PyLong_AsLong(GET(backend, connections, whole)) + by);
    if (sum == NULL)
        return -1;
    SET(backend, connections, whole, sum);
    Py_DECREF(sum);
    return 0;
}

/* The idle connection of `backend` that was used last; NULL: let Python see to it.
 *
 * A request that cannot be sent again goes only where the backend is sure to take it. */
static PyObject *
find_idle(FastPath *self, PyObject *backend, int is_repeatable)
{
    PyObject *idle = GET(backend, idle, backend);
    Py_ssize_t count = PyList_GET_SIZE(idle);
    if (!count)
        return NULL;
    PyObject *upstream = PyList_GET_ITEM(idle, count - 1);
    if ((PyObject *)Py_TYPE(upstream) != upstream_class)
        return NULL;
    double idle_s = self->now_s - PyFloat_AsDouble(GET(upstream, progress_at, upstream));
    double idle_s_max = PyFloat_AsDouble(GET(upstream, idle_s_max, upstream));
    if (idle_s >= idle_s_max ||
        GET(upstream, closed, upstream) != Py_False || GET(upstream, backlog, upstream) != Py_None ||
        !is_plain(GET(upstream, _sock, upstream)))
        return NULL;
    if (!is_repeatable) {
        char byte;
        int fd = (int)PyLong_AsLong(GET(upstream, fd, upstream));
        if ((idle_s >= UNSTATED_IDLE_S && idle_s_max == Py_HUGE_VAL) ||
            recv(fd, &byte, 1, MSG_PEEK) >= 0 || errno != EAGAIN)
            return NULL;
    }
    return upstream;
}

/* A connection to the backend of `session` that is being opened, as a new reference; NULL: let Python see
 * to it, or an exception. */
static PyObject *
open_upstream(FastPath *self, PyObject *session, int is_in_pieces)
{
    if (sync_reactor(self) < 0)
        return NULL;
    PyObject *connector = PyTuple_GET_ITEM(session, CONNECTOR);
    PyObject *upstream = PyObject_CallMethod(connector, "open", "OO", PyTuple_GET_ITEM(session, BACKEND),
                                             is_in_pieces ? Py_True : Py_False);
    if (upstream == Py_None)
        Py_CLEAR(upstream);
    return upstream;
}

/* Sends `request` to the backend of `session`, by `upstream` or, if that is NULL, by a new connection:
 * `out` has it up to `end`. 1: done; 0: for Python, as the backend has got nothing; -1 with an exception. */
static int
send_request(FastPath *self, int fd, PyObject *connection, PyObject *session, PyObject *upstream,
             const Request *request, const char *end)
{
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    int is_new = upstream == NULL, result = -1;
    if (!is_new)
        Py_INCREF(upstream);
    else if ((upstream = open_upstream(self, session, !request->rest.is_over)) == NULL)
        return PyErr_Occurred() ? -1 : 0;
    PyObject *idle = GET(backend, idle, backend);
    Py_ssize_t count = PyList_GET_SIZE(idle);
    int upstream_fd = (int)PyLong_AsLong(GET(upstream, fd, upstream));
    Flight *flight = add_flight(self, fd, upstream_fd, request->body.at - self->in);
    ssize_t sent = flight == NULL ? 0 : send(upstream_fd, self->out, end - self->out, MSG_NOSIGNAL);
    if (sent <= 0) { /* Python finds out in its own way what is wrong with it. */
        if (flight != NULL) {
            flight->next_free = self->free;
            self->free = flight;
        }
        result = is_new && (count_use(backend, -1) < 0 || PyList_Append(idle, upstream) < 0) ? -1 : 0;
        goto done;
    }
    flight->body_bytes = request->body.size;
    flight->rest = request->rest;
    flight->is_last = request->is_last;
    flight->is_head = request->is_head;
    flight->is_answering = 0;
    flight->connection = Py_NewRef(connection);
    flight->upstream = Py_NewRef(upstream);
    flight->session = Py_NewRef(session);
    self->flights[fd] = self->flights[upstream_fd] = flight;
    if (is_new)
        SET(upstream, connect_s, upstream, self->nothing);
    else if (PyList_SetSlice(idle, count - 1, count, NULL) < 0 || count_use(backend, 1) < 0)
        goto done;
    SET(connection, phase, connection, FAST_OBJECT);
    SET(connection, progress_at, connection, self->now);
    result = 1;
    if (sent < end - self->out &&
        resume_python_with(self, flight, self->out + sent, end - self->out - sent) < 0)
        result = -1;
done:
    Py_DECREF(upstream);
    return result;
}

/* Whether the body of `request` may be larger than `route` allows. */
static int
may_be_too_large(PyObject *route, const Request *request)
{
    long long most = PyLong_AsLongLong(GET(route, max_body_bytes, route));
    return most && (request->rest.is_chunked ||
                    request->body.size + request->rest.left_bytes > (unsigned long long)most);
}

/* Answers `request` as Python has answered the last one of this client, who is beyond a limit. As
 * `receive_request`. */
static int
refuse_again(FastPath *self, Sessions *sessions, int fd, PyObject *connection, const Request *request,
             Span client)
{
    if (!PyDict_GET_SIZE(sessions->refused) || !request->rest.is_over || request->body.size ||
        request->is_last)
        return 0;
    PyObject *refused = find_refused(sessions, request, client);
    if (refused == NULL || self->now_s >= NUMBER(refused, until, refused))
        return PyErr_Occurred() ? -1 : 0;
    PyObject *said = Py_NewRef(GET(refused, answer, refused));
    PyObject *repeated = Py_NewRef(GET(refused, repeated, refused));
    PyObject *times = PyLong_FromLong(PyLong_AsLong(GET(repeated, times, repeated)) + 1), *rest = NULL;
    int result = -1;
    if (times == NULL)
        goto done;
    Py_ssize_t size = PyBytes_GET_SIZE(said);
    PyObject *sock = GET(connection, _sock, connection);
    ssize_t sent = send_to_client(sock, fd, PyBytes_AS_STRING(said), size);
    if (sent <= 0) {
        result = sent == -2 ? -1 : 0;
        goto done;
    }
    SET(repeated, times, repeated, times);
    SET(connection, progress_at, connection, self->now);
    SET(connection, _phase_since, connection, self->now);
    result = 1;
    if (sent < size) {
        rest = PyBytes_FromStringAndSize(PyBytes_AS_STRING(said) + sent, size - sent);
        if (rest == NULL || call(self, connection, "send_rest", rest) < 0)
            result = -1;
    }
done:
    Py_XDECREF(rest);
    Py_XDECREF(times);
    Py_DECREF(repeated);
    Py_DECREF(said);
    return result;
}

/* Whether the response to `request` may name a session; see `core.affinity.issued_session_ids`. */
static int
has_hint(Span request)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(HINTS_OBJECT); i++) {
        PyObject *hint = PyTuple_GET_ITEM(HINTS_OBJECT, i);
        if (memmem(request.at, request.size, PyBytes_AS_STRING(hint), PyBytes_GET_SIZE(hint)) != NULL)
            return 1;
    }
    return 0;
}

/* Whether somebody waits who may have a place at `whole`, a backend: whoever leaves it tells him. */
static int
is_awaited(PyObject *whole)
{
    PyObject *capacity = GET(backend, capacity, whole);
    return capacity != Py_None && (PyDict_GET_SIZE(GET(capacity, waiting, capacity)) ||
                                   PyDict_GET_SIZE(GET(capacity, roaming, capacity)));
}

/* Whether a request finds a place at `whole` at once; 0: for Python, or an exception. */
static int
has_room(FastPath *self, PyObject *whole)
{
    PyObject *capacity = GET(backend, capacity, whole);
    if (capacity == Py_None)
        return 1;
    if (self->now_s < NUMBER(capacity, part_until, capacity) && !is_awaited(whole) &&
        PyLong_AsLong(GET(backend, connections, whole)) < NUMBER(capacity, part, capacity))
        return 1;
    PyObject *is_full = PyObject_GetAttr(capacity, IS_FULL_OBJECT);
    Py_XDECREF(is_full);
    return is_full == Py_False;
}

/* A client between two requests can be read. 1: done; 0: its own handler has to; -1: an error. */
static int
receive_request(FastPath *self, int fd, PyObject *connection)
{
    PyObject *context = GET(connection, _context, connection);
    Sessions *sessions = (Sessions *)GET(context, sessions, context);
    if (!Py_IS_TYPE(sessions, &Sessions_Type) ||
        GET(connection, phase, connection) != HEAD_OBJECT ||
        PyBytes_GET_SIZE(GET(connection, _buffer, connection)) ||
        GET(connection, backlog, connection) != Py_None ||
        GET(connection, _ended, connection) != Py_False ||
        GET(connection, secure, connection) != sessions->secure ||
        GET(context, draining, context) != Py_False || GET(context, parking, context) != Py_False)
        return 0;
    PyObject *exchange = GET(connection, exchange, connection);
    if (exchange == NULL || GET(exchange, _kept, exchange) != Py_None)
        return 0;

    ssize_t size = receive(self, GET(connection, _sock, connection), fd);
    if (size == -2)
        return -1;
    if (is_early(size))
        return 1;
    if (size < 0)
        return call(self, connection, "on_broken", NULL) < 0 ? -1 : 1;
    Request request = {.key = self->key};
    char *end = NULL;
    if (size)
        end = read_request(self->in, size, sessions->names, self->out, &request);
    if (end == NULL || size - (ssize_t)request.body.size > sessions->head_bytes_max)
        goto for_python;

    PyObject *client = GET(connection, client, connection);
    Span address = {PyBytes_AS_STRING(client), PyBytes_GET_SIZE(client)};
    int done = refuse_again(self, sessions, fd, connection, &request, address);
    if (done)
        return done;
    PyObject *session = request.session.size ? find_session(sessions, &request, address) : NULL;
    if (session == NULL ||
        PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(session, MOVES)) != moves_of(sessions) ||
        self->now_s >= PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(session, UNTIL)))
        goto for_python;
    if (PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(session, CHECK_LOGINS_FROM)) == -Py_HUGE_VAL &&
        has_hint((Span){self->in, size}))
        goto for_python;
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    PyObject *lines = PyDict_GetItemWithError(sessions->clients, client);
    if (GET(backend, takes_pinned, backend) != Py_True || lines == NULL ||
        GET(backend, spreads, GET(backend, whole, backend)) != Py_False ||
        !has_room(self, GET(backend, whole, backend)))
        goto for_python;
    PyObject *upstream = find_idle(self, backend, request.is_repeatable);
    if (upstream == NULL && PyList_GET_SIZE(GET(backend, idle, backend)))
        goto for_python;

    end = write_client(end, lines, &request, address);
    if (end == NULL)
        goto for_python;
    PyObject *route = PyTuple_GET_ITEM(session, ROUTE);
    if (GET(route, rewrites, route) == Py_True &&
        (varies(GET(route, request_edits, route)) && !PyBytes_GET_SIZE(lines)))
        goto for_python; /* The address of the client itself is to be found. */
    if (GET(route, rewrites, route) == Py_True &&
        (end = rewrite_request(route, &request, address, self->out, end)) == NULL)
        goto for_python;
    if (may_be_too_large(route, &request))
        goto for_python;
    end = APPEND(end, "\r\n");
    end = append(end, request.body.at, request.body.size);
    Py_INCREF(session);
    PyObject *limit = PyTuple_GET_ITEM(session, SESSION_LIMIT);
    done = limit == Py_None ? 1 : admit(limit, PyTuple_GET_ITEM(session, LIMIT_KEY), self->now);
    if (done == 0)
        done = call_limit(session, ADMIT_OBJECT, self->now);
    if (done > 0) {
        done = send_request(self, fd, connection, session, upstream, &request, end);
        if (done == 0 && call_limit(session, TAKE_BACK_OBJECT, NULL) < 0)
            done = -1;
    }
    Py_DECREF(session);
    if (done > 0)
        sessions->followed++;
    if (done)
        return done;

for_python:
    if (PyErr_Occurred())
        return -1;
    return pass_to_python(self, connection, size) < 0 ? -1 : 1;
}

/* The body of a request that is under way here goes on. As `receive_request`. */
static int
receive_body(FastPath *self, Flight *flight)
{
    PyObject *connection = flight->connection;
    ssize_t size = receive(self, GET(connection, _sock, connection), flight->client_fd);
    if (size == -2)
        return -1;
    if (is_early(size))
        return 1;
    if (size <= 0 || !read_body(&flight->rest, self->in, self->in + size)) {
        Py_INCREF(connection);
        int result = resume_python(self, flight);
        if (result == 0)
            result = size < 0 ? call(self, connection, "on_broken", NULL)
                              : pass_to_python(self, connection, size);
        Py_DECREF(connection);
        return result < 0 ? -1 : 1;
    }
    SET(connection, progress_at, connection, self->now);
    flight->body_bytes += size;
    ssize_t sent = send(flight->upstream_fd, self->in, size, MSG_NOSIGNAL);
    if (sent == size)
        return 1;
    if (sent < 0) /* Python finds out in its own way what is wrong with it. */
        sent = 0;
    return resume_python_with(self, flight, self->in + sent, size - sent) < 0 ? -1 : 1;
}

/* Counts an exchange that is over; -1 with an exception. */
static int
count_exchange(FastPath *self, PyObject *latest, const Flight *flight)
{
    const Response *response = &flight->response;
    double took_s = self->now_s - flight->asked_at;
    if (response->status == QUICK_STATUS && took_s <= QUICK_S && !flight->body_bytes &&
        flight->answered_at == self->now_s) {
        PyObject *quick = PyLong_FromLong(PyLong_AsLong(GET(latest, quick, latest)) + 1);
        PyObject *quick_s =
            PyFloat_FromDouble(PyFloat_AsDouble(GET(latest, quick_s, latest)) + took_s);
        PyObject *quick_bytes = PyLong_FromLongLong(
            PyLong_AsLongLong(GET(latest, quick_bytes, latest)) + (long long)response->body_bytes);
        if (quick != NULL && quick_s != NULL && quick_bytes != NULL) {
            SET(latest, quick, latest, quick);
            SET(latest, quick_s, latest, quick_s);
            SET(latest, quick_bytes, latest, quick_bytes);
        }
        Py_XDECREF(quick);
        Py_XDECREF(quick_s);
        Py_XDECREF(quick_bytes);
        return PyErr_Occurred() ? -1 : 0;
    }
    PyObject *ended = Py_BuildValue("(iddOnn)", response->status, flight->asked_at,
                                    flight->answered_at, self->now, (Py_ssize_t)flight->body_bytes,
                                    (Py_ssize_t)response->body_bytes);
    if (ended == NULL)
        return -1;
    int result = PyList_Append(GET(latest, ended, latest), ended);
    Py_DECREF(ended);
    return result;
}

/* Whether an exchange may come to its end here. How a backend serves is Python's to judge, so that sees
 * the first answer after a failure, and each failure: see `pass_response`. So is who comes next. */
static int
may_end(PyObject *context, PyObject *backend, PyObject *latest)
{
    return latest != NULL && PyList_GET_SIZE(GET(latest, ended, latest)) < ENDED_MAX - 1 &&
           GET(context, draining, context) == Py_False && GET(context, parking, context) == Py_False &&
           GET(backend, takes_pinned, backend) == Py_True &&
           PyLong_AsLong(GET(backend, failures, backend)) == 0 &&
           !is_awaited(GET(backend, whole, backend)) &&
           PyList_GET_SIZE(GET(backend, idle, backend)) < IDLE_CONNECTIONS_MAX;
}

/* Whether Python may have the client get `response` compressed. */
static int
may_be_compressed(PyObject *route, const Response *response)
{
    const Rest *rest = &response->rest;
    if (GET(route, compresses, route) == Py_False || response->is_coded ||
        (!rest->is_chunked && response->body_bytes + rest->left_bytes < (size_t)LEAST_BYTES))
        return 0;
    return look_up(GAINS_OBJECT, response->kind.at, response->kind.size) != Py_False;
}

/* Reads what has come of a response: `size` bytes in `in`. Returns where what the client gets begins,
 * and its `end`; NULL: for Python. */
static const char *
pass_response(FastPath *self, Flight *flight, size_t size, const char **end)
{
    Response *response = &flight->response;
    if (flight->is_answering) {
        Rest rest = response->rest;
        if (!read_body(&rest, self->in, self->in + size) || (rest.is_over && size == (size_t)READ_BYTES))
            return NULL;
        *end = self->in + size;
        return self->in;
    }
    PyObject *route = PyTuple_GET_ITEM(flight->session, ROUTE);
    Edits edits;
    if (!read_edits(GET(route, response_edits, route), &edits))
        return NULL;
    *end = read_response(self->in, size, !flight->is_head, flight->is_last, time(NULL), &edits,
                         self->out, response);
    if (*end == NULL || response->status >= FAILURE_STATUS_MIN ||
        (response->rest.is_over && size == (size_t)READ_BYTES) ||
        (response->may_begin_login &&
         self->now_s > PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(flight->session, CHECK_LOGINS_FROM))) ||
        (response->names_place && GET(route, maps_places, route) != Py_False) ||
        may_be_compressed(route, response))
        return NULL;
    return self->out;
}

/* Ends an exchange whose response has gone to the client, apart from `unsent`; -1 with an exception. */
static int
end_exchange(FastPath *self, Flight *flight, PyObject *context, PyObject *latest, const char *unsent,
             size_t unsent_bytes)
{
    PyObject *connection = Py_NewRef(flight->connection), *upstream = Py_NewRef(flight->upstream);
    PyObject *backend = PyTuple_GET_ITEM(flight->session, BACKEND);
    const Response *response = &flight->response;
    PyObject *line = NULL, *rest = NULL, *idle_s = PyFloat_FromDouble(idle_s_max(response));
    int result = -1, is_last = flight->is_last, may_send_more = flight->body_bytes > 0;
    int closes = response->closes, is_new = GET(upstream, reused, upstream) != Py_True;
    if (idle_s == NULL || count_exchange(self, latest, flight) < 0 || count_use(backend, -1) < 0)
        goto done;
    SET(upstream, idle_s_max, upstream, idle_s);
    SET(upstream, progress_at, upstream, self->now);
    SET(upstream, reused, upstream, Py_True);
    SET(connection, progress_at, connection, self->now);
    SET(connection, _phase_since, connection, self->now);
    SET(connection, phase, connection, HEAD_OBJECT);
    if (GET(context, access_log, context) != Py_None)
        line = Py_BuildValue("(y#Oiddn)", flight->head, (Py_ssize_t)flight->head_bytes,
                             flight->session, response->status, flight->asked_at, flight->answered_at,
                             (Py_ssize_t)response->body_bytes);
    if (unsent_bytes)
        rest = PyBytes_FromStringAndSize(unsent, unsent_bytes);
    result = PyErr_Occurred() ? -1 : 0;
    end_flight(self, flight);
    if (result == 0 && closes)
        result = call(self, upstream, "close", NULL);
    else if (result == 0)
        result = PyList_Append(GET(backend, idle, backend), upstream);
    if (result == 0 && is_new && !closes)
        result = call(self, upstream, "prepare", NULL);
    if (result == 0 && line != NULL)
        result = call(self, connection, "log", line);
    if (result == 0 && rest != NULL)
        result = call(self, connection, "send_rest", rest);
    if (result == 0 && is_last)
        result = call(self, connection, "end_after_response", may_send_more ? Py_True : Py_False);
done:
    Py_XDECREF(line);
    Py_XDECREF(rest);
    Py_XDECREF(idle_s);
    Py_DECREF(upstream);
    Py_DECREF(connection);
    return result;
}

/* Passes on what has come of a response: `size` bytes in `in`. 1: done; 0: for Python, as nothing has
 * gone to the client; -1 with an exception. */
static int
forward_response(FastPath *self, Flight *flight, size_t size)
{
    PyObject *connection = flight->connection;
    PyObject *context = GET(connection, _context, connection);
    PyObject *backend = PyTuple_GET_ITEM(flight->session, BACKEND);
    PyObject *latest = PyDict_GetItemWithError(GET(requests, latest, GET(context, requests, context)),
                                               GET(backend, whole, backend));
    const char *end, *from;
    if (!size || !may_end(context, backend, latest) ||
        (from = pass_response(self, flight, size, &end)) == NULL)
        return PyErr_Occurred() ? -1 : 0;
    PyObject *sock = GET(connection, _sock, connection);
    ssize_t sent = send_to_client(sock, flight->client_fd, from, end - from);
    if (sent <= 0)
        return sent == -2 ? -1 : 0;
    Response *response = &flight->response;
    if (flight->is_answering) {
        read_body(&response->rest, self->in, self->in + size);
        response->body_bytes += size;
    }
    else
        flight->answered_at = self->now_s;
    flight->is_answering = 1;
    if (response->rest.is_over)
        return end_exchange(self, flight, context, latest, from + sent, end - from - sent) < 0 ? -1 : 1;
    SET(upstream, progress_at, flight->upstream, self->now);
    if (sent < end - from)
        return resume_python_with(self, flight, from + sent, end - from - sent) < 0 ? -1 : 1;
    return 1;
}

/* A backend has sent something to an exchange that is under way here. As `receive_request`. */
static int
receive_response(FastPath *self, Flight *flight)
{
    if (flight->batch == self->batch) {
        /* It has come before the request was sent. */
        return resume_python(self, flight) < 0 ? -1 : 0;
    }
    ssize_t size = recv(flight->upstream_fd, self->in, READ_BYTES, 0);
    if (is_early(size))
        return 1;
    int result = -1;
    PyObject *upstream = Py_NewRef(flight->upstream);
    if (size < 0) {
        PyObject *error = PyObject_CallFunction(PyExc_OSError, "is", errno, strerror(errno));
        if (error != NULL && resume_python(self, flight) == 0)
            result = call(self, upstream, "broke_off", error);
        Py_XDECREF(error);
    }
    else {
        result = forward_response(self, flight, size);
        if (result == 0)
            result = resume_python(self, flight) < 0 ? -1 : pass_to_python(self, upstream, size);
    }
    Py_DECREF(upstream);
    return result < 0 ? -1 : 1;
}
