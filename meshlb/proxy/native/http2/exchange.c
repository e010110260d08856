/* Reads requests from the streams of an HTTP/2 client, and sends it their responses.
 *
 * The `session` is the connection's HTTP/2 state. Its `lent_streams` counts the streams that C
 * carries. Its `resets` counts the requests that the client has reset, minus those answered; too
 * many are a flood. An exchange is stalled while it keeps bytes that the client cannot accept yet.
 * A backlog is the bytes that Python has yet to write to the socket.
 */

#include "exchange.h"

#include "../back_pressure.h"
#include "../backend/http2_requests.h"
#include "../backend/requests.h"
#include "../backend/responses.h"
#include "../http1_syntax.h"
#include "../clients/http_client.h"
#include "../plan/request.h"
#include "../python_objects.h"
#include "../sockets.h"
#include "hpack_syntax.h"
#include "session.h"

/* The request --------------------------------------------------------------------------------- */

/* Does the flow control for `size` bytes of request body that go to the backend: charges them to
 * the receive windows, and returns them to the client. Returns 0, or -1 with an exception set.
 */
static int
acknowledge_upload(FastPath *self, Exchange *exchange, long size)
{
    if (!size)
        return 0;
    charge_receive_windows(exchange->connection, &exchange->stream, size);
    return acknowledge_data(self, exchange->connection, &exchange->stream, size,
                            exchange->request_body_state.is_complete);
}

/* Translates the request in a HEADERS `frame` to HTTP/1.1, and parses that into `outgoing`. Returns
 * 1, or 0 to leave the request to Python.
 *
 * The start of the body is moved from `*later_frames` into `*body`. The changes to the HPACK table
 * stay in `*block`, for the caller to commit.
 */
static int
parse_http2_request(FastPath *self, const Client *client, const Frame *frame, Span *later_frames,
                    DecodedBlock *block, BodyPiece *body, OutgoingRequest *outgoing)
{
    Http2Session *session = session_of(client->connection);
    Decoder *decoder = decoder_of(session);
    int has_body = !(frame->flags & END_STREAM);
    int is_chunked = has_body; /* `translate_request` clears this if there is a Content-Length. */
    Span encoded_block;
    begin_decoding(decoder, self->hpack_strings, block);
    if (!find_header_block(frame, &encoded_block) || !decode_block(decoder, encoded_block, block))
        return 0;

    Writer message = writer_of(self->translated);
    if (!translate_request(block->fields, block->count, &is_chunked, &message))
        return 0;
    *body = (BodyPiece){.http1_bytes = TEXT(""), .ends_stream = 1};
    if (has_body) {
        Stream stream = initial_stream_state(session, frame->stream_id);
        BodyTarget target = {&message, receivable_bytes(session, &stream), is_chunked};
        *body = gather_body(later_frames, frame->stream_id, target);
    }
    if (!parse_outgoing_request(self, client, written(&message), outgoing))
        return 0;

    /* Python handles a stream that ends before its Content-Length is reached, and DATA frames for a
     * body of length 0. */
    Request *request = &outgoing->request;
    if ((body->ends_stream && !request->body_state.is_complete) ||
        (has_body && request->body_state.is_complete && !request->body.size))
        return 0;
    /* In HTTP/2, a body ends with END_STREAM, even if its Content-Length is reached earlier. */
    request->body_state.is_complete = body->ends_stream;
    return 1;
}

/* Sends a response that this node has made itself, which is in `outgoing->unsent` as HTTP/1.1, on
 * the new stream `stream_id`. Returns 1, or -1 with an exception set.
 */
static int
send_local_http2_response(FastPath *self, PyObject *connection, uint32_t stream_id,
                          const OutgoingRequest *outgoing)
{
    Http2Session *session = session_of(connection);
    Span head = {outgoing->unsent.at, outgoing->unsent.size - outgoing->local_response_body_bytes};
    Span body = without_first(outgoing->unsent, head.size);
    Writer encoded_fields = writer_of(self->hpack_strings);
    begin_header_block(session, &encoded_fields);
    translate_response(head, &encoded_fields);
    if (encoded_fields.has_overflowed)
        return raise_overflow("the head of this node's own response");
    Span block = end_header_block(session, &encoded_fields);

    session->_last_peer_stream_id = stream_id;
    session->_send_window -= (long)body.size;
    if (session->resets > 0) /* For the flood limit, each response makes up for one reset. */
        session->resets--;
    int failed =
        queue_message_frames(self, connection, stream_id, block, body, 1) < 0 ||
        (PyByteArray_GET_SIZE(session->_out) >= READ_BYTES && flush_frames(self, connection) < 0);
    return failed ? -1 : 1;
}

int
on_headers_frame(FastPath *self, const Client *client, const Frame *frame, Span *later_frames)
{
    Http2Session *session = session_of(client->connection);
    /* A new stream needs an odd id above all earlier ones, and has to stay within our limit on
     * concurrent streams. Python handles any other HEADERS, such as trailers. */
    if (frame->stream_id <= session->_last_peer_stream_id || !(frame->stream_id & 1) ||
        PyDict_GET_SIZE(session->streams) + session->lent_streams >= session->_local_streams_max)
        return 0;

    DecodedBlock block;
    BodyPiece body;
    OutgoingRequest outgoing;
    Span remaining = *later_frames;
    int done = parse_http2_request(self, client, frame, &remaining, &block, &body, &outgoing);
    if (done)
        done = forward_request(self, client, &outgoing);
    if (done <= 0)
        return done;

    /* C has handled the request, so now consume its frames, and update the HPACK table. */
    *later_frames = remaining;
    Exchange *exchange = outgoing.exchange;
    if (exchange == NULL) { /* No backend is involved: this node responds itself. */
        if (commit_table_changes(decoder_of(session), &block) < 0)
            return -1;
        return send_local_http2_response(self, client->connection, frame->stream_id, &outgoing);
    }

    exchange->stream = initial_stream_state(session, frame->stream_id);
    session->lent_streams++;
    session->_last_peer_stream_id = frame->stream_id;
    /* If the backend has not accepted all bytes, Python takes over and sends the remainder. */
    int failed =
        commit_table_changes(decoder_of(session), &block) < 0 ||
        acknowledge_upload(self, exchange, body.content_bytes) < 0 ||
        (outgoing.unsent.size && hand_off_with_unsent(self, exchange, outgoing.unsent) < 0);
    return failed ? -1 : 1;
}

int
on_data_frames(FastPath *self, Exchange *exchange, Span *frames)
{
    /* Take no more than the receive windows and the Content-Length allow. */
    Writer http1_body = writer_of(self->translated);
    BodyTarget target = {&http1_body,
                         receivable_bytes(session_of(exchange->connection), &exchange->stream),
                         exchange->request_body_state.is_chunked};
    if (!target.is_chunked)
        target.content_bytes_max = Py_MIN((long long)target.content_bytes_max,
                                          (long long)exchange->request_body_state.left_bytes);
    /* Nor take more than an HTTP/2 backend accepts now. Its response may have started, and then
     * Python cannot take over with a piece of the request that is yet to be sent. */
    if (exchange->backend_http2.stream.id)
        target.content_bytes_max =
            Py_MIN(target.content_bytes_max, sendable_upload_bytes(exchange));

    Span remaining = *frames;
    BodyPiece body = gather_body(&remaining, exchange->stream.id, target);
    int took_no_frame = remaining.size == frames->size;
    int ends_too_early =
        body.ends_stream && body.http1_bytes.size < exchange->request_body_state.left_bytes;
    if (exchange->request_body_state.is_complete || took_no_frame ||
        !is_within_body_limit(exchange, body.http1_bytes.size) || ends_too_early)
        return 0;

    *frames = remaining;
    if (!target.is_chunked)
        exchange->request_body_state.left_bytes -= body.http1_bytes.size;
    exchange->request_body_state.is_complete = body.ends_stream;
    int failed = acknowledge_upload(self, exchange, body.content_bytes) < 0 ||
                 forward_request_body(self, exchange, body.http1_bytes) < 0;
    return failed ? -1 : 1;
}

/* The response -------------------------------------------------------------------------------- */

/* Updates the session for a stream whose response is complete, as `Http2Session._mark_end_sent`
 * does.
 */
static void
end_stream(Http2Session *session, const Exchange *exchange)
{
    session->lent_streams--;
    if (session->resets > 0) /* For the flood limit, each response makes up for one reset. */
        session->resets--;
    /* If the stream's receive window has grown, return the growth to the connection's reserve. */
    session->_spare_window_bytes += exchange->stream.window_bytes - session->_window_bytes;
}

/* Returns how many bytes of body content the client's flow-control windows allow now. */
static size_t
sendable_response_bytes(const Exchange *exchange)
{
    long long connection_window = session_of(exchange->connection)->_send_window;
    return Py_MAX(0, Py_MIN(connection_window, exchange->stream.send_window));
}

/* Queues the frames of a header `block` and of `content`, either of which may be empty, and charges
 * the send windows. Returns 0, or -1 with an exception set.
 */
static int
add_response_frames(FastPath *self, Exchange *exchange, Span block, Span content, int ends_stream)
{
    exchange->stream.send_window -= (long)content.size;
    session_of(exchange->connection)->_send_window -= (long)content.size;
    note_progress(self, exchange->connection);
    return queue_message_frames(self, exchange->connection, exchange->stream.id, block, content,
                                ends_stream);
}

/* Stalls `exchange` if there are `unsent` bytes, or ends it if the entire response is queued. Then
 * sends the queued frames at once if they are many. Returns 0, or -1 with an exception set.
 */
static int
finish_delivery(FastPath *self, Exchange *exchange, Span unsent, PyObject *counts)
{
    PyObject *connection = Py_NewRef(exchange->connection);
    Http2Session *session = session_of(connection);
    int result = 0;
    if (unsent.size)
        result = begin_stall(self, exchange, unsent);
    else if (exchange->response.body_state.is_complete && !is_stalled(exchange)) {
        end_stream(session, exchange);
        result = end_exchange(self, exchange, counts);
    }
    if (result == 0 && PyByteArray_GET_SIZE(session->_out) >= READ_BYTES)
        result = flush_frames(self, connection);
    Py_DECREF(connection);
    return result;
}

/* Returns whether the response, as far as its size is known, fits into Python's buffer for a slow
 * client. Buffering it there frees the backend. `size` bytes of it have just arrived.
 */
static int
is_small_response(const Exchange *exchange, const ResponsePiece *piece, size_t size)
{
    return exchange->response.body_bytes + size + piece->state_after.left_bytes <
           (size_t)BACKLOG_BYTES_MAX;
}

int
deliver_by_http2(FastPath *self, Exchange *exchange, const ResponsePiece *piece)
{
    assert(exchange->stream.id != 0 && !is_stalled(exchange));
    PyObject *connection = exchange->connection;
    Span content = dechunked_content(piece->body, piece->state_before, self->translated);
    if (content.at == NULL)
        return 0;

    /* Split the content into what may be sent now, and what has to wait. If the socket is behind,
     * only a small response may be added to its backlog. */
    Span block = TEXT("");
    Span trailers = piece->trailers;
    int is_small = is_small_response(exchange, piece, content.size);
    int is_blocked = has_backlog(connection) && !(is_small && may_add_to_backlog(connection));
    Span sendable = {content.at,
                     is_blocked ? 0 : Py_MIN(content.size, sendable_response_bytes(exchange))};
    Span unsent = without_first(content, sendable.size);

    /* The header block has to fit into one frame, and may be almost twice as large as the head. */
    if (piece->head.size > (size_t)FRAME_BYTES_MAX / 2)
        return 0;
    if (piece->head.size && !may_add_to_backlog(connection))
        return 0;
    /* Waiting content pauses the backend's connection, which is impossible if HTTP/2 streams share
     * it. And a small response is better buffered by Python from its start. */
    if (unsent.size && (exchange->backend_http2.stream.id || (is_small && piece->head.size)))
        return 0;

    if (piece->head.size) {
        Writer encoded_fields = writer_of(self->hpack_strings);
        begin_header_block(session_of(connection), &encoded_fields);
        translate_response(piece->head, &encoded_fields);
        if (encoded_fields.has_overflowed)
            return 0;
        block = end_header_block(session_of(connection), &encoded_fields);
    }
    record_forwarded_piece(self, exchange, piece, content.size);
    int ends_stream = piece->state_after.is_complete && !unsent.size && !trailers.size;
    if (add_response_frames(self, exchange, block, sendable, ends_stream) < 0 ||
        (trailers.size && add_response_frames(self, exchange, trailers, TEXT(""), 1) < 0))
        return -1;

    if (unsent.size && is_small) /* Python buffers the remainder, which frees the backend. */
        return hand_off_with_unsent(self, exchange, unsent) < 0 ? -1 : 1;
    return finish_delivery(self, exchange, unsent, piece->counts) < 0 ? -1 : 1;
}

/* Returns the stalled exchange of the client at `fd` that has waited longest, among those whose
 * stream window is open. Returns NULL if there is none.
 */
static Exchange *
next_stalled_stream(FastPath *self, int fd)
{
    Exchange *longest_waiting = NULL;
    for (Exchange *exchange = exchange_at(self, fd); exchange != NULL; exchange = exchange->next)
        if (is_stalled(exchange) && exchange->stream.id && exchange->client_fd == fd &&
            exchange->stream.send_window > 0 &&
            (longest_waiting == NULL || exchange->progress_at <= longest_waiting->progress_at))
            longest_waiting = exchange;
    return longest_waiting;
}

/* Queues as much of the stalled response of `exchange` as its windows allow. Returns 0, or -1 with
 * an exception set.
 */
static int
continue_stream(FastPath *self, Exchange *exchange)
{
    PyObject *counts = counts_if_c_may_finish(exchange); /* The backend's request counters. */
    if (counts == NULL)
        return PyErr_Occurred() ? -1 : hand_off_to_python(self, exchange);
    Span *unsent = &exchange->stall.unsent;
    Span sendable = {unsent->at, Py_MIN(unsent->size, sendable_response_bytes(exchange))};
    *unsent = without_first(*unsent, sendable.size);
    exchange->progress_at = self->now_s;
    int ends_stream = exchange->response.body_state.is_complete && !unsent->size;
    if (add_response_frames(self, exchange, TEXT(""), sendable, ends_stream) < 0 ||
        (!unsent->size && end_stall(self, exchange) < 0))
        return -1;
    return finish_delivery(self, exchange, TEXT(""), counts);
}

int
continue_stalled_streams(FastPath *self, int fd)
{
    for (Exchange *exchange;
         self->stalled_exchanges && (exchange = next_stalled_stream(self, fd)) != NULL;) {
        PyObject *connection = exchange->connection;
        /* If streams in Python are waiting too, Python has to share the bandwidth among all. */
        int needs_python = has_python_writers(connection);
        if (!needs_python && (has_backlog(connection) || !sendable_response_bytes(exchange)))
            break; /* The socket or the connection's window is full, which blocks all streams. */
        int result =
            needs_python ? hand_off_to_python(self, exchange) : continue_stream(self, exchange);
        if (result < 0)
            return -1;
    }
    return 0;
}
