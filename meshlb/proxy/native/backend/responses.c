#include "responses.h"

#include "../http1_syntax.h"
#include "../plan/answers.h"
#include "../plan/compression.h"
#include "../plan/response.h"
#include "../plan/session_keys.h"
#include "../plan/steps.h"
#include "../python_objects.h"
#include "../sockets.h"
#include "../span.h"
#include "connections.h"
#include "http2_requests.h"

PyObject *
counts_to_end(const Exchange *exchange)
{
    PyObject *context = exchange->context, *backend = PyTuple_GET_ITEM(exchange->session, BACKEND);
    PyObject *counts =
        PyDict_GetItemWithError(AS(RequestCounts, recorder_of(context)->requests)->latest,
                                GET(backend, configured_backend, backend));
    if (counts == NULL && !PyErr_Occurred()) {
        counts = PyObject_CallFunctionObjArgs(begin_counts_OBJECT, context, exchange->facts.route,
                                              backend, NULL);
        Py_XDECREF(counts); /* `latest` keeps it. */
    }
    int may_end = counts != NULL && PyList_GET_SIZE(AS(Latest, counts)->ended) < ENDED_MAX &&
                  !clients_of(context)->draining && !clients_of(context)->parking &&
                  GET(backend, accepts_pinned, backend) == Py_True &&
                  (!exchange->backend.stream.id ||
                   PyList_GET_SIZE(GET(backend, idle, backend)) < IDLE_CONNECTIONS_MAX);
    return may_end ? counts : NULL;
}

/* Returns whether the end of the backend's stream, which has just been read, completes the
 * response. With TLS, that takes a close_notify. */
static int
is_completed_by_close(const Exchange *exchange)
{
    const TlsRecords *records = records_of(exchange->upstream);
    return exchange->is_answering && exchange->response.rest.is_until_close &&
           (records == NULL || !records->was_cut);
}

int
read_piece(FastPath *self, Exchange *exchange, size_t size, Piece *piece)
{
    assert(is_sent(exchange) && size <= (size_t)READ_BYTES);
    if (!(size || is_completed_by_close(exchange)) ||
        (piece->counts = counts_to_end(exchange)) == NULL)
        return 0;
    piece->head = piece->trailers = (Span){"", 0};
    piece->body = (Span){self->in, size};
    piece->before = piece->rest = exchange->response.rest;
    if (exchange->is_answering ? !read_body(&piece->rest, self->in, self->in + size, NULL)
                               : !read_first_piece(self, exchange, size, piece))
        return 0;
    if (exchange->awaits_first_event && watch_events(exchange, piece) <= 0)
        return 0;
    /* A large read may have left bytes that follow the response, out of turn. */
    if (piece->rest.is_over && !exchange->response.closes && !exchange->backend.stream.id &&
        size >= (size_t)RECORD_BYTES)
        exchange->response.closes = !is_silent(exchange->upstream);
    piece->rest.is_over |= !size;
    return exchange->compressor == NULL || compress_piece(self, exchange, piece) > 0;
}

void
note_piece(FastPath *self, Exchange *exchange, const Piece *piece, size_t body_bytes)
{
    if (!exchange->is_answering)
        exchange->answered_at = self->now_s;
    exchange->is_answering = 1;
    exchange->response.rest = piece->rest;
    exchange->response.body_bytes += body_bytes;
    SET(stream, progress_at, exchange->upstream, self->now);
}

/* Adds one to the count of `key`, whose reference this steals; -1 with an exception. */
static int
count_under(PyObject *by_key, PyObject *key)
{
    if (key == NULL)
        return -1;
    PyObject *before = PyDict_GetItem(by_key, key);
    PyObject *after = PyLong_FromSsize_t(before == NULL ? 1 : PyLong_AsSsize_t(before) + 1);
    int result = after == NULL ? -1 : PyDict_SetItem(by_key, key, after);
    Py_XDECREF(after);
    Py_DECREF(key);
    return result;
}

/* Counts the outcome of a complete response, as `reporting.finish` does; -1 with an exception. */
static int
count_outcome(const Exchange *exchange, PyObject *counts)
{
    PyObject *route = GET(route, name, exchange->facts.route);
    const int status = exchange->response.status;
    PyObject *by_key =
        status < ERRORS_FROM ? AS(Latest, counts)->served : AS(Latest, counts)->errors;
    PyObject *key = status < ERRORS_FROM ? Py_NewRef(route) : Py_BuildValue("Oi", route, status);
    return count_under(by_key, key);
}

/* Does as `reporting._offer_example`; -1 with an exception. */
static int
offer_sample(const Exchange *exchange, PyObject *counts)
{
    const int status = exchange->response.status;
    PyObject *some =
        status < ERRORS_FROM ? AS(Latest, counts)->some_served : AS(Latest, counts)->some_refused;
    if (PyList_GET_SIZE(some) >= CANDIDATES_MAX || exchange->opens_websocket)
        return 0;
    double took_s = exchange->answered_at - Py_MAX(exchange->asked_at, exchange->received_at);
    PyObject *candidate =
        Py_BuildValue("(OOidny#O)", GET(route, name, exchange->facts.route), Py_None, status,
                      Py_MAX(0.0, took_s), (Py_ssize_t)exchange->body_bytes, exchange->head,
                      (Py_ssize_t)exchange->head_bytes, exchange->facts.peer);
    int result = candidate == NULL ? -1 : PyList_Append(some, candidate);
    Py_XDECREF(candidate);
    return result;
}

/* Returns the index of the first bound in `BUCKETS_S` that `took_s` does not exceed. */
static Py_ssize_t
bucket_of(double took_s)
{
    Py_ssize_t index = 0, last = PyTuple_GET_SIZE(BUCKETS_S_OBJECT) - 1;
    while (index < last && took_s > PyFloat_AsDouble(PyTuple_GET_ITEM(BUCKETS_S_OBJECT, index)))
        index++;
    return index;
}

int
count_exchange(FastPath *self, const Exchange *exchange, PyObject *counts)
{
    const Response *response = &exchange->response;
    double took_s = self->now_s - exchange->asked_at;
    if (response->status == USUAL_STATUS && !exchange->body_bytes &&
        exchange->answered_at == self->now_s) {
        Latest *latest = AS(Latest, counts);
        latest->usual_s += took_s;
        latest->usual_bytes += (long long)response->body_bytes;
        return count_under(latest->usual, PyLong_FromSsize_t(bucket_of(took_s)));
    }
    PyObject *all = AS(Latest, counts)->ended;
    PyObject *ended = Py_BuildValue(
        "(iddOnn)", response->status, exchange->asked_at, exchange->answered_at, self->now,
        (Py_ssize_t)exchange->body_bytes, (Py_ssize_t)response->body_bytes);
    int result = ended == NULL ? -1 : PyList_Append(all, ended);
    Py_XDECREF(ended);
    if (result < 0 || PyList_GET_SIZE(all) < ENDED_MAX)
        return result;
    return succeeded(call_method(recorder_of(exchange->context)->requests, "take", "O", counts));
}

int
end_exchange(FastPath *self, Exchange *exchange, PyObject *counts)
{
    assert(exchange->is_answering && exchange->response.rest.is_over);
    PyObject *connection = Py_NewRef(exchange->connection),
             *upstream = Py_NewRef(exchange->upstream);
    PyObject *backend = Py_NewRef(PyTuple_GET_ITEM(exchange->session, BACKEND));
    const Response response = exchange->response;
    const Stream stream = exchange->backend.stream;
    int failed = count_outcome(exchange, counts) < 0 ||
                 count_exchange(self, exchange, counts) < 0 || offer_sample(exchange, counts) < 0 ||
                 log_exchange(self, exchange) < 0;
    note_progress(self, connection);
    release_exchange(self, exchange);
    failed = failed || (stream.id ? release_place(self, backend, upstream, &stream)
                                  : release(self, connection, upstream, &response)) < 0;
    int result = failed ? leave_backend_after_error(self, backend)
                        : leave_backend(self, backend, response.status);
    Py_DECREF(backend);
    Py_DECREF(upstream);
    Py_DECREF(connection);
    return result;
}
