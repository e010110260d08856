/* Parses a backend's response piece by piece, and counts and ends the exchange when it is complete.
 *
 * A piece is what one read has brought. `counts` is a `PendingCounts`, in which a backend's recent
 * requests are collected before they are added to the metrics.
 */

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
counts_if_c_may_finish(const Exchange *exchange)
{
    PyObject *context = exchange->context;
    PyObject *backend = PyTuple_GET_ITEM(exchange->session, BACKEND);
    PyObject *counts =
        PyDict_GetItemWithError(AS(RequestCounts, recorder_of(context)->requests)->pending,
                                GET(backend, configured_backend, backend));
    if (counts == NULL && !PyErr_Occurred()) {
        /* The listener has no counts for this backend yet, so let Python create them. */
        counts = PyObject_CallFunctionObjArgs(create_request_counters_OBJECT, context,
                                              exchange->facts.route, backend, NULL);
        Py_XDECREF(counts); /* The dict `pending` keeps a reference. */
    }

    /* Python finishes the exchange if the list of finished requests is full, if the listener is
     * draining or handing its clients to the new process of an upgrade (parking), or if the backend
     * connection has to be closed instead of becoming idle. (C can close an HTTP/1.1 connection
     * when too many are idle.)
     */
    int may_finish = counts != NULL &&
                     PyList_GET_SIZE(AS(PendingCounts, counts)->finished) < FINISHED_MAX &&
                     !clients_of(context)->draining && !clients_of(context)->parking &&
                     GET(backend, accepts_pinned, backend) == Py_True &&
                     (!exchange->backend_http2.stream.id ||
                      PyList_GET_SIZE(GET(backend, idle, backend)) < IDLE_CONNECTIONS_MAX);
    return may_finish ? counts : NULL;
}

/* Returns whether the backend, which has just closed its connection, has thereby completed the
 * response. With TLS, that requires a close_notify.
 */
static int
is_completed_by_close(const Exchange *exchange)
{
    const TlsRecords *records = tls_records_of(exchange->upstream);
    return exchange->response_started && exchange->response.body_state.is_close_delimited &&
           (records == NULL || !records->was_cut);
}

int
parse_response_piece(FastPath *self, Exchange *exchange, size_t size, ResponsePiece *piece)
{
    assert(is_request_sent(exchange) && size <= (size_t)READ_BYTES);
    if (!size && !is_completed_by_close(exchange))
        return 0; /* The backend has closed too early. */
    piece->counts = counts_if_c_may_finish(exchange);
    if (piece->counts == NULL)
        return 0;

    piece->head = piece->trailers = (Span){"", 0};
    piece->body = (Span){self->in, size};
    piece->state_before = piece->state_after = exchange->response.body_state;
    /* The first piece has the head; later ones have only body bytes. */
    if (exchange->response_started
            ? !read_body(&piece->state_after, self->in, self->in + size, NULL)
            : !read_first_piece(self, exchange, size, piece))
        return 0;
    /* If a stream of Server-Sent Events may be issuing a session id here, Python has to see it. */
    if (exchange->awaits_first_event && check_first_event(exchange, piece) <= 0)
        return 0;

    /* A large read may have left bytes in the socket that follow the response. No request has asked
     * for them, so the connection is not reused if there are any. */
    if (piece->state_after.is_complete && !exchange->response.closes_connection &&
        !exchange->backend_http2.stream.id && size >= (size_t)RECORD_BYTES)
        exchange->response.closes_connection = !is_open_and_drained(exchange->upstream);
    if (!size) /* The backend has closed, which ends this body. */
        piece->state_after.is_complete = 1;
    return exchange->compressor == NULL || compress_piece(self, exchange, piece) > 0;
}

void
record_forwarded_piece(FastPath *self, Exchange *exchange, const ResponsePiece *piece,
                       size_t body_bytes)
{
    if (!exchange->response_started) {
        exchange->response_at = self->now_s;
        count_activity(GET(upstream, backend, exchange->upstream),
                       GET(upstream, reused, exchange->upstream) == Py_True);
    }
    exchange->response_started = 1;
    exchange->response.body_state = piece->state_after;
    exchange->response.body_bytes += body_bytes;
    SET(stream, progress_at, exchange->upstream, self->now);
}

/* Adds one to the count of `key` in a dict. This steals the reference to `key`, which is NULL if
 * creating it has failed. Returns 0, or -1 with an exception set.
 */
static int
increment_count(PyObject *count_by_key, PyObject *key)
{
    if (key == NULL)
        return -1;
    PyObject *old_count = PyDict_GetItem(count_by_key, key);
    PyObject *new_count =
        PyLong_FromSsize_t(old_count == NULL ? 1 : PyLong_AsSsize_t(old_count) + 1);
    int result = new_count == NULL ? -1 : PyDict_SetItem(count_by_key, key, new_count);
    Py_XDECREF(new_count);
    Py_DECREF(key);
    return result;
}

/* Counts a complete response as served, by route; or as an error, by route and status. Python does
 * this in `reporting.finish`. Returns 0, or -1 with an exception set.
 */
static int
count_outcome(const Exchange *exchange, PyObject *counts)
{
    PyObject *route = GET(route, name, exchange->facts.route);
    const int status = exchange->response.status;
    PyObject *count_by_key = status < ERROR_STATUS_MIN ? AS(PendingCounts, counts)->served
                                                       : AS(PendingCounts, counts)->errors;
    PyObject *key =
        status < ERROR_STATUS_MIN ? Py_NewRef(route) : Py_BuildValue("Oi", route, status);
    return increment_count(count_by_key, key);
}

/* Keeps the request as a candidate for the node's samples of served and failed requests, as
 * `reporting._offer_as_sample` does. Returns 0, or -1 with an exception set.
 */
static int
offer_sample(const Exchange *exchange, PyObject *counts)
{
    const int status = exchange->response.status;
    PyObject *candidates = status < ERROR_STATUS_MIN
                               ? AS(PendingCounts, counts)->served_candidates
                               : AS(PendingCounts, counts)->refused_candidates;
    if (PyList_GET_SIZE(candidates) >= CANDIDATES_MAX || exchange->opens_websocket)
        return 0;
    /* Measure from the latest piece of the request to the head of the response. */
    double first_byte_s =
        exchange->response_at - Py_MAX(exchange->request_at, exchange->received_at);
    PyObject *candidate =
        Py_BuildValue("(OOidny#O)", GET(route, name, exchange->facts.route), Py_None, status,
                      Py_MAX(0.0, first_byte_s), (Py_ssize_t)exchange->body_bytes, exchange->head,
                      (Py_ssize_t)exchange->head_bytes, exchange->facts.peer);
    int result = candidate == NULL ? -1 : PyList_Append(candidates, candidate);
    Py_XDECREF(candidate);
    return result;
}

/* Returns the index of the histogram bucket for `duration_s`: that of the first bound in
 * `BUCKETS_S` that it does not exceed, or else the last one.
 */
static Py_ssize_t
bucket_of(double duration_s)
{
    Py_ssize_t index = 0, last = PyTuple_GET_SIZE(BUCKETS_S_OBJECT) - 1;
    while (index < last && duration_s > PyFloat_AsDouble(PyTuple_GET_ITEM(BUCKETS_S_OBJECT, index)))
        index++;
    return index;
}

int
count_exchange(FastPath *self, const Exchange *exchange, PyObject *counts)
{
    const Response *response = &exchange->response;
    double duration_s = self->now_s - exchange->request_at;
    /* Most requests are simple: they have no body, and their response has the status 200 and was
     * forwarded in one go. These are only added to a histogram and two totals.
     */
    if (response->status == SIMPLE_STATUS && !exchange->body_bytes &&
        exchange->response_at == self->now_s) {
        PendingCounts *pending = AS(PendingCounts, counts);
        pending->simple_s += duration_s;
        pending->simple_bytes += (long long)response->body_bytes;
        return increment_count(pending->simple, PyLong_FromSsize_t(bucket_of(duration_s)));
    }

    /* Any other request is listed individually. When the list is full, Python sums it up. */
    PyObject *finished_requests = AS(PendingCounts, counts)->finished;
    PyObject *record = Py_BuildValue(
        "(iddOnn)", response->status, exchange->request_at, exchange->response_at, self->now,
        (Py_ssize_t)exchange->body_bytes, (Py_ssize_t)response->body_bytes);
    int result = record == NULL ? -1 : PyList_Append(finished_requests, record);
    Py_XDECREF(record);
    if (result < 0 || PyList_GET_SIZE(finished_requests) < FINISHED_MAX)
        return result;
    return discard_result(
        call_method(recorder_of(exchange->context)->requests, "flush", "O", counts));
}

int
end_exchange(FastPath *self, Exchange *exchange, PyObject *counts)
{
    assert(exchange->response_started && exchange->response.body_state.is_complete);
    /* Keep what is still needed after `release_exchange` has cleared the exchange. */
    PyObject *connection = Py_NewRef(exchange->connection);
    PyObject *upstream = Py_NewRef(exchange->upstream);
    PyObject *backend = Py_NewRef(PyTuple_GET_ITEM(exchange->session, BACKEND));
    const Response response = exchange->response;
    const Stream stream = exchange->backend_http2.stream;

    int failed = count_outcome(exchange, counts) < 0 ||
                 count_exchange(self, exchange, counts) < 0 || offer_sample(exchange, counts) < 0 ||
                 log_exchange(self, exchange) < 0;
    note_progress(self, connection);
    release_exchange(self, exchange);

    /* Give back the HTTP/2 stream slot, or the HTTP/1.1 connection. The backend's count of
     * connections has to go down even after an exception. */
    failed =
        failed || (stream.id ? release_stream_slot(self, backend, upstream, &stream)
                             : release_http1_upstream(self, connection, upstream, &response)) < 0;
    int result = failed ? end_backend_use_after_error(self, backend)
                        : end_backend_use(self, backend, response.status);
    Py_DECREF(backend);
    Py_DECREF(upstream);
    Py_DECREF(connection);
    return result;
}
