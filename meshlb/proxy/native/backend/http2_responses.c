/* Reads the frames of an HTTP/2 backend. Those of a response are rewritten as HTTP/1.1 in the read
 * buffer `self->in`, and then parsed like the response of any other backend.
 *
 * `exchange->backend_http2.stream` is the backend's stream. `exchange->stream` is the client's,
 * whose id is 0 if that speaks HTTP/1.1.
 */

#include "http2_responses.h"

#include "../exchange.h"
#include "../http1_exchange.h"
#include "../http1_syntax.h"
#include "../http2/exchange.h"
#include "../http2/hpack_syntax.h"
#include "../http2/session.h"
#include "../http2/syntax.h"
#include "../python_objects.h"
#include "../sockets.h"
#include "../span.h"
#include "../tls.h"
#include "http2_requests.h"
#include "responses.h"

/* Returns the exchange that has `stream_id` on the backend connection `fd`, or NULL. */
static Exchange *
find_exchange_by_backend_stream(FastPath *self, int fd, uint32_t stream_id)
{
    Exchange *exchange = exchange_at(self, fd);
    while (exchange != NULL && exchange->backend_http2.stream.id != stream_id)
        exchange = exchange->next_on_upstream;
    return exchange;
}

/* Responses ---------------------------------------------------------------------------------- */

/* The decoded content of consecutive frames of one response. */
typedef struct {
    DecodedBlock block; /* The fields of the head, if it is among the frames; then any trailers. */
    size_t head_field_count; /* How many of those fields belong to the head. */
    BodyPiece body;          /* The body content, and whether one of the frames ends the stream. */
} ResponseFrames;

/* Consumes the HEADERS frame at the start of `*frames`, and adds its fields to `gathered`. Returns
 * 1, or 0 to leave the frame to Python, as when the fields add up to more than one frame.
 */
static int
gather_fields(Decoder *decoder, Span *frames, ResponseFrames *gathered)
{
    Frame frame;
    Span encoded_block;
    if (!next_frame(frames, &frame) || frame.type != HEADERS ||
        !find_header_block(&frame, &encoded_block) ||
        !decode_block(decoder, encoded_block, &gathered->block))
        return 0;
    gathered->body.ends_stream = frame.flags & END_STREAM;
    return header_list_bytes(gathered->block.fields, gathered->block.count) <=
           (size_t)FRAME_BYTES_MAX;
}

/* Consumes the frames at the start of `*frames` that belong to the response of `exchange` (its
 * head, body and trailers), and decodes them into `gathered`. Returns 1, or 0 to leave them to
 * Python.
 */
static int
gather_response(FastPath *self, const Exchange *exchange, Span *frames, ResponseFrames *gathered)
{
    Http2Session *session = session_of(shared_connection_of(exchange));
    Decoder *decoder = decoder_of(session);
    const Stream *stream = &exchange->backend_http2.stream;
    DecodedBlock *block = &gathered->block;
    begin_decoding(decoder, self->backend_hpack_strings, block);
    block->is_from_backend = 1; /* This lets connections share the objects for its table entries. */
    gathered->body = (BodyPiece){.http1_bytes = TEXT("")};

    /* An earlier head has either been forwarded, or is held back with the last piece. */
    int has_head = exchange->response_started || exchange->backend_http2.last_piece != NULL;
    if (!has_head && !gather_fields(decoder, frames, gathered))
        return 0;
    gathered->head_field_count = block->count;
    if (gathered->body.ends_stream)
        return 1;

    /* Take only as much of the body as fits into `self->in` as HTTP/1.1, after the head. */
    long head_bytes = header_list_bytes(block->fields, block->count) + STATUS_LINES_BYTES_MAX;
    Writer content = writer_of(self->content);
    long fitting_bytes = READ_BYTES - head_bytes - CHUNK_FRAMING_BYTES_MAX;
    BodyTarget target = {.to = &content,
                         .content_bytes_max =
                             Py_MIN(fitting_bytes, receivable_bytes(session, stream))};
    gathered->body = gather_body(frames, stream->id, target);

    /* If another HEADERS frame of this stream follows, it has the trailers. */
    Frame frame;
    Span lookahead = *frames;
    if (gathered->body.ends_stream || !next_frame(&lookahead, &frame) || frame.type != HEADERS ||
        frame.stream_id != stream->id)
        return 1;
    if (!exchange->stream.id)
        return 0; /* An HTTP/1.1 client gets trailers from Python. */
    return gather_fields(decoder, frames, gathered) && gathered->body.ends_stream &&
           are_forwardable_trailers(block->fields + gathered->head_field_count,
                                    block->count - gathered->head_field_count);
}

/* Writes the head in `gathered` as HTTP/1.1, and adds Content-Length or Transfer-Encoding if it
 * needs one. Sets `*body_state` to the framing of the entire body. Returns 1, or 0 to leave the
 * response to Python; then an exception may be set.
 */
static int
write_response_head(const Exchange *exchange, const ResponseFrames *gathered, Writer *to,
                    BodyState *body_state)
{
    DeclaredBody declared;
    if (!write_response_lines(gathered->block.fields, gathered->head_field_count, to, &declared))
        return 0;
    *body_state = (BodyState){0};
    if (exchange->is_head_request || declared.is_bodiless) {
        APPEND(to, "\r\n");
        return !to->has_overflowed;
    }

    if (declared.length >= 0) {
        /* In HTTP/1.1, only a chunked body can have trailers. So if such a client expects them,
         * Python has to remove the Content-Length. */
        if (!exchange->stream.id &&
            (exchange->backend_http2.wants_trailers || declared.announces_trailers))
            return 0;
        body_state->left_bytes = declared.length;
    }
    else if (gathered->body.ends_stream && gathered->block.count == gathered->head_field_count) {
        /* The entire body is here, and there are no trailers, so its length is known. */
        body_state->left_bytes = gathered->body.http1_bytes.size;
        write_content_length(to, body_state->left_bytes);
    }
    else {
        body_state->is_chunked = 1;
        APPEND(to, CHUNKED_LINE);
    }
    APPEND(to, "\r\n");
    return !to->has_overflowed;
}

/* Writes `gathered` to `self->in` as HTTP/1.1, without trailers, and returns the size of that text.
 * `*is_complete` is set to whether the text completes the response. Returns 0 to leave the frames
 * to Python; then an exception may be set.
 */
static size_t
write_response_as_http1(FastPath *self, const Exchange *exchange, const ResponseFrames *gathered,
                        int *is_complete)
{
    Span content = gathered->body.http1_bytes;
    Writer input = input_writer(self);
    *is_complete = gathered->body.ends_stream;
    if (exchange->backend_http2.last_piece != NULL) {
        /* The body was complete already, so nothing but the end of the stream may follow. */
        append(&input, span_of(exchange->backend_http2.last_piece));
        return content.size || !*is_complete ? 0 : written(&input).size;
    }
    BodyState body_state = exchange->response.body_state;
    if (!exchange->response_started &&
        !write_response_head(exchange, gathered, &input, &body_state))
        return 0;
    if (body_state.is_chunked) {
        write_chunk(&input, content, gathered->body.ends_stream);
        return written(&input).size;
    }
    *is_complete = content.size == body_state.left_bytes;
    /* Python reports a body that is longer or shorter than its Content-Length. */
    if (content.size > body_state.left_bytes || (gathered->body.ends_stream && !*is_complete))
        return 0;
    append(&input, content);
    return written(&input).size;
}

/* Holds back the `size` bytes in `self->in`, which complete the response, until the stream ends.
 * Returns 1, or -1 with an exception set.
 *
 * Trailers may still follow, and Node.js and Hypercorn end a stream with a separate frame.
 * `StreamChannel.recv` waits in the same way.
 */
static int
hold_last_piece(FastPath *self, Exchange *exchange, const ResponseFrames *gathered, size_t size)
{
    exchange->backend_http2.last_content_bytes = gathered->body.http1_bytes.size;
    exchange->backend_http2.last_piece = PyBytes_FromStringAndSize(self->in, size);
    return exchange->backend_http2.last_piece == NULL ? -1 : 1;
}

/* Sends the response in `gathered` to the client; `self->in` has it as `size` bytes of HTTP/1.1.
 * Returns 1, 0 to leave it to Python, or -1 with an exception set.
 */
static int
deliver_frames(FastPath *self, Exchange *exchange, const ResponseFrames *gathered, size_t size)
{
    Writer trailers = writer_of(self->content);
    encode_fields(&trailers, gathered->block.fields + gathered->head_field_count,
                  gathered->block.count - gathered->head_field_count);
    ResponsePiece piece;
    if (trailers.has_overflowed || !parse_response_piece(self, exchange, size, &piece))
        return PyErr_Occurred() ? -1 : 0;
    piece.trailers = written(&trailers);
    return exchange->stream.id ? deliver_by_http2(self, exchange, &piece)
                               : deliver_by_http1(self, exchange, &piece);
}

/* Translates `gathered` to HTTP/1.1, and delivers it or holds it back. Returns 1, 0 to leave it to
 * Python, or -1 with an exception set.
 */
static int
forward_frames(FastPath *self, Exchange *exchange, const ResponseFrames *gathered)
{
    /* While the request body is still arriving, C forwards a response only to an HTTP/2 client, and
     * does not end it.
     */
    if (!exchange->request_body_state.is_complete &&
        (gathered->body.ends_stream || !exchange->stream.id))
        return 0;
    int is_complete;
    size_t size = write_response_as_http1(self, exchange, gathered, &is_complete);
    if (!size)
        return PyErr_Occurred() ? -1 : 0;

    /* Charge the stream's window first: during the delivery, the exchange may end, or be handed off
     * to Python with these numbers. If nothing is delivered, undo that. */
    Stream *stream = &exchange->backend_http2.stream;
    Stream saved_stream = *stream;
    stream->receive_window -= gathered->body.content_bytes;
    stream->unacknowledged_bytes += gathered->body.content_bytes;
    int awaits_end_of_stream = is_complete && !gathered->body.ends_stream;
    int done = awaits_end_of_stream ? hold_last_piece(self, exchange, gathered, size)
                                    : deliver_frames(self, exchange, gathered, size);
    if (!done)
        *stream = saved_stream;
    return done;
}

/* Forwards the frames at the start of `*frames` that belong to the response of `exchange`, and
 * removes them from `*frames`. Returns 1, 0 to leave them to Python, or -1 with an exception set.
 */
static int
on_response_frames(FastPath *self, Exchange *exchange, Span *frames)
{
    PyObject *shared_connection = shared_connection_of(exchange);
    Http2Session *session = session_of(shared_connection);
    uint32_t stream_id = exchange->backend_http2.stream.id;
    int fd = exchange->upstream_fd;
    ResponseFrames gathered;
    Span remaining = *frames;
    if (!gather_response(self, exchange, &remaining, &gathered))
        return PyErr_Occurred() ? -1 : 0;
    int done = forward_frames(self, exchange, &gathered);
    if (done <= 0)
        return done;

    /* Only now consume the frames, and update the HPACK table and the connection's window. */
    *frames = remaining;
    long content_bytes = gathered.body.content_bytes;
    /* The exchange may have ended or gone to Python, so look it up again. */
    exchange =
        gathered.body.ends_stream ? NULL : find_exchange_by_backend_stream(self, fd, stream_id);
    session->_receive_window -= content_bytes;
    int failed = commit_table_changes(decoder_of(session), &gathered.block) < 0 ||
                 (exchange != NULL && reopen_stream_window(self, shared_connection,
                                                           &exchange->backend_http2.stream) < 0) ||
                 replenish_connection_window(self, shared_connection, content_bytes) < 0;
    return failed ? -1 : 1;
}

/* The connection ----------------------------------------------------------------------------- */

/* Applies a WINDOW_UPDATE for the stream of `exchange`. If `exchange` is NULL, the frame is for the
 * connection, or for a stream that C does not carry. Returns 1, or 0 to leave it to Python.
 */
static int
on_backend_window_update(Http2Session *session, Exchange *exchange, const Frame *frame)
{
    long long increment = window_increment_of(frame);
    if (!increment)
        return 0; /* Python reports the protocol error. */
    if (exchange != NULL) {
        if (exchange->backend_http2.stream.send_window + increment > WINDOW_MAX)
            return 0;
        exchange->backend_http2.stream.send_window += increment;
        return 1;
    }

    if (PyDict_GET_SIZE(session->streams)) /* A stream in Python may be waiting for this frame. */
        return 0;
    /* Ignore a late update for a stream that we have opened (its id is odd), and that has ended. */
    if (frame->stream_id)
        return frame->stream_id & 1 && frame->stream_id < session->_next_stream_id;
    if (session->_send_window + increment > WINDOW_MAX)
        return 0;
    session->_send_window += increment;
    return 1;
}

/* Handles `frame`, the first of `*frames`, and removes it from them, perhaps with further frames of
 * its response. Returns 1, 0 to leave it to Python, or -1 with an exception set.
 */
static int
on_backend_frame(FastPath *self, PyObject *shared_connection, const Frame *frame,
                 Exchange *exchange, Span *frames)
{
    Http2Session *session = session_of(shared_connection);
    if (session->_block_stream_id)
        return 0; /* Python is in the middle of a header block, and expects a CONTINUATION. */
    if (!is_ping_request(frame) && frame->type != WINDOW_UPDATE)
        return exchange == NULL ? 0 : on_response_frames(self, exchange, frames);
    int done = is_ping_request(frame) ? acknowledge_frame(self, shared_connection, frame)
                                      : on_backend_window_update(session, exchange, frame);
    if (done > 0)
        *frames = without_first(*frames, frame->raw.size);
    return done;
}

/* Handles the `frames` from a backend, of which the last may be incomplete. Returns 0, or -1 with
 * an exception set.
 *
 * Consecutive frames that C does not handle are collected, and passed to Python in one call. That
 * happens before C handles a later frame, so the order is kept.
 */
static int
dispatch_backend_frames(FastPath *self, int fd, PyObject *shared_connection, Span frames)
{
    const char *pending_from = frames.at; /* The start of the frames that Python has yet to get. */
    Frame frame;
    for (Span after_frame = frames; next_frame(&after_frame, &frame); after_frame = frames) {
        int may_handle_in_c = is_ping_request(&frame) || frame.type == WINDOW_UPDATE ||
                              find_exchange_by_backend_stream(self, fd, frame.stream_id) != NULL;
        if (may_handle_in_c &&
            pass_frames_to_python(self, shared_connection, &pending_from, frames.at) < 0)
            return -1;

        /* Python may have closed the connection meanwhile, or taken over the exchange. */
        if (GET(stream, closed, shared_connection) != Py_False)
            return 0;
        Exchange *exchange = find_exchange_by_backend_stream(self, fd, frame.stream_id);
        int done = may_handle_in_c
                       ? on_backend_frame(self, shared_connection, &frame, exchange, &frames)
                       : 0;
        if (done < 0)
            return -1;
        if (done) {
            pending_from = frames.at;
            continue;
        }

        /* The frame is left to Python, which first needs the exchanges that it affects. */
        int affects_all_streams =
            frame.type == GOAWAY || (frame.type == SETTINGS && !(frame.flags & ACK));
        if ((exchange != NULL && hand_off_to_python(self, exchange) < 0) ||
            (affects_all_streams && hand_off_all_to_python(self, fd) < 0))
            return -1;
        frames = after_frame;
    }

    /* What remains is not a complete frame. If it has a valid frame header, keep it for the next
     * read; otherwise Python gets it too. */
    if (!read_frame_header(frames, &frame))
        return pass_frames_to_python(self, shared_connection, &pending_from,
                                     frames.at + frames.size);
    if (pass_frames_to_python(self, shared_connection, &pending_from, frames.at) < 0)
        return -1;
    return keep_incomplete_frame(session_of(shared_connection), frames);
}

int
receive_backend_frames(FastPath *self, int fd, PyObject *shared_connection)
{
    Http2Session *session = session_of(shared_connection);
    if (GET(stream, closed, shared_connection) != Py_False ||
        !supports_native_io(shared_connection) || !session->has_settings ||
        !may_read_frames(session))
        return 0;
    Span frames;
    ssize_t size = read_frames(self, shared_connection, self->backend_frames, &frames);
    if (size > 0)
        return dispatch_backend_frames(self, fd, shared_connection, frames) < 0 ? -1 : 1;
    if (would_block(size))
        return 1;

    /* The read has failed, or the backend has closed the connection (None). */
    PyObject *cause =
        size < 0 ? make_read_error(tls_records_of(shared_connection)) : Py_NewRef(Py_None);
    int failed = cause == NULL || call_python(self, shared_connection, "broke_off", cause) < 0;
    Py_XDECREF(cause);
    return failed ? -1 : 1;
}
