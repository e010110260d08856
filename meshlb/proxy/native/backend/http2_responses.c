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

static Exchange *
find_backend_stream(FastPath *self, int fd, uint32_t stream_id)
{
    Exchange *exchange = exchange_at(self, fd);
    while (exchange != NULL && exchange->backend.stream.id != stream_id)
        exchange = exchange->sibling;
    return exchange;
}

/* Responses ---------------------------------------------------------------------------------- */

/* Consecutive frames of one response. */
typedef struct {
    Block block;       /* The fields of its head, if that is among them, and then its trailers. */
    size_t head_count; /* How many of the fields belong to the head. */
    BodyPiece body;    /* `is_last`: the frames end the stream. */
} ResponseFrames;

/* Takes the HEADERS frame that `*frames` begins with, and adds its fields to `taken`; 0: for
 * Python. */
static int
gather_fields(Decoder *decoder, Span *frames, ResponseFrames *taken)
{
    Frame frame;
    Span text;
    if (!next_frame(frames, &frame) || frame.kind != HEADERS || !find_block(&frame, &text) ||
        !decode_block(decoder, text, &taken->block))
        return 0;
    taken->body.is_last = frame.flags & END_STREAM;
    return list_bytes(taken->block.fields, taken->block.count) <= (size_t)FRAME_BYTES_MAX;
}

/* Takes the frames of the response of `exchange` that `*frames` begins with; 0: for Python. */
static int
gather_response(FastPath *self, const Exchange *exchange, Span *frames, ResponseFrames *taken)
{
    Http2Session *session = session_of(shared_of(exchange));
    Decoder *decoder = decoder_of(session);
    const Stream *stream = &exchange->backend.stream;
    Block *block = &taken->block;
    begin_decoding(decoder, self->backend_strings, block);
    block->is_of_backend = 1;
    taken->body = (BodyPiece){TEXT(""), 0, 0};
    int has_head = exchange->is_answering || exchange->backend.last_piece != NULL;
    if (!has_head && !gather_fields(decoder, frames, taken))
        return 0;
    taken->head_count = block->count;
    if (taken->body.is_last)
        return 1;
    long head_bytes = list_bytes(block->fields, block->count) + STATUS_ROOM;
    Writer content = writer_of(self->content);
    long fitting_bytes = READ_BYTES - head_bytes - CHUNK_ROOM; /* The text has to fit into `in`. */
    BodyRoom room = {&content, Py_MIN(fitting_bytes, receive_room(session, stream)), 0};
    taken->body = gather_body(frames, stream->id, room);
    Frame frame;
    Span behind = *frames;
    if (taken->body.is_last || !next_frame(&behind, &frame) || frame.kind != HEADERS ||
        frame.stream_id != stream->id)
        return 1;
    /* A client of HTTP/1.1 gets trailers from Python. */
    return exchange->stream.id && gather_fields(decoder, frames, taken) && taken->body.is_last &&
           are_plain_trailers(block->fields + taken->head_count, block->count - taken->head_count);
}

/* Writes the head in `taken` with the field about its framing, and sets `*rest` to all of its body.
 * 0: for Python, or an exception. */
static int
write_response_head(const Exchange *exchange, const ResponseFrames *taken, Writer *to, Rest *rest)
{
    StatedBody stated;
    if (!write_response_lines(taken->block.fields, taken->head_count, to, &stated))
        return 0;
    *rest = (Rest){0};
    if (exchange->is_head || stated.is_bodiless) {
        APPEND(to, "\r\n");
        return !to->has_overflowed;
    }
    if (stated.length >= 0) {
        /* Python hides the length from a client of HTTP/1.1 that expects trailers. */
        if (!exchange->stream.id && (exchange->backend.wants_trailers || stated.announces_trailers))
            return 0;
        rest->left_bytes = stated.length;
    }
    else if (taken->body.is_last && taken->block.count == taken->head_count) {
        rest->left_bytes = taken->body.text.size;
        write_content_length(to, rest->left_bytes);
    }
    else {
        rest->is_chunked = 1;
        APPEND(to, CHUNKED_LINE);
    }
    APPEND(to, "\r\n");
    return !to->has_overflowed;
}

/* Writes `taken` to `in` as HTTP/1.1, without trailers. Returns its size; 0: for Python, or an
 * exception. `*is_complete` says whether that text completes the response. */
static size_t
write_response_text(FastPath *self, const Exchange *exchange, const ResponseFrames *taken,
                    int *is_complete)
{
    Span content = taken->body.text;
    Writer in = input_writer(self);
    *is_complete = taken->body.is_last;
    if (exchange->backend.last_piece != NULL) {
        append(&in, span_of(exchange->backend.last_piece));
        return content.size || !*is_complete ? 0 : written(&in).size;
    }
    Rest rest = exchange->response.rest;
    if (!exchange->is_answering && !write_response_head(exchange, taken, &in, &rest))
        return 0;
    if (rest.is_chunked) {
        write_chunk(&in, content, taken->body.is_last);
        return written(&in).size;
    }
    *is_complete = content.size == rest.left_bytes;
    if (content.size > rest.left_bytes || (taken->body.is_last && !*is_complete))
        return 0;
    append(&in, content);
    return written(&in).size;
}

/* Holds the `size` bytes in `in` until the stream ends, as `StreamChannel.recv` does: trailers may
 * still follow. Node.js and Hypercorn end a stream with a frame of its own. */
static int
hold_last_piece(FastPath *self, Exchange *exchange, const ResponseFrames *taken, size_t size)
{
    exchange->backend.last_content_bytes = taken->body.text.size;
    exchange->backend.last_piece = PyBytes_FromStringAndSize(self->in, size);
    return exchange->backend.last_piece == NULL ? -1 : 1;
}

/* Sends the client of `exchange` the frames in `taken`, of which `in` has `size` bytes of text. */
static int
deliver_frames(FastPath *self, Exchange *exchange, const ResponseFrames *taken, size_t size)
{
    Writer trailers = writer_of(self->content);
    encode_fields(&trailers, taken->block.fields + taken->head_count,
                  taken->block.count - taken->head_count);
    Piece piece;
    if (trailers.has_overflowed || !read_piece(self, exchange, size, &piece))
        return PyErr_Occurred() ? -1 : 0;
    piece.trailers = written(&trailers);
    return (exchange->stream.id ? deliver_by_http2 : deliver_by_http1)(self, exchange, &piece);
}

/* Passes on the frames in `taken`. */
static int
forward_frames(FastPath *self, Exchange *exchange, const ResponseFrames *taken)
{
    /* With HTTP/2 on both sides, a response may flow while its request does. */
    if (!exchange->rest.is_over && (taken->body.is_last || !exchange->stream.id))
        return 0;
    int is_complete;
    size_t size = write_response_text(self, exchange, taken, &is_complete);
    if (!size)
        return PyErr_Occurred() ? -1 : 0;
    /* The exchange may end in the delivery, or go to Python with these numbers. */
    Stream *stream = &exchange->backend.stream, before = *stream;
    stream->receive_window -= taken->body.content_bytes;
    stream->unacknowledged_bytes += taken->body.content_bytes;
    int done = is_complete && !taken->body.is_last ? hold_last_piece(self, exchange, taken, size)
                                                   : deliver_frames(self, exchange, taken, size);
    if (!done)
        *stream = before;
    return done;
}

/* Forwards the frames of the response of `exchange` that `*frames` begins with, and takes them
 * off. */
static int
take_response(FastPath *self, Exchange *exchange, Span *frames)
{
    PyObject *shared = shared_of(exchange);
    Http2Session *session = session_of(shared);
    uint32_t id = exchange->backend.stream.id;
    int fd = exchange->upstream_fd;
    ResponseFrames taken;
    Span rest = *frames;
    if (!gather_response(self, exchange, &rest, &taken))
        return PyErr_Occurred() ? -1 : 0;
    int done = forward_frames(self, exchange, &taken);
    if (done <= 0)
        return done;
    *frames = rest;
    long content_bytes = taken.body.content_bytes;
    exchange = taken.body.is_last ? NULL : find_backend_stream(self, fd, id);
    session->_receive_window -= content_bytes;
    int failed =
        commit_block(decoder_of(session), &taken.block) < 0 ||
        (exchange != NULL && reopen_stream_window(self, shared, &exchange->backend.stream) < 0) ||
        give_back(self, shared, content_bytes) < 0;
    return failed ? -1 : 1;
}

/* The connection ----------------------------------------------------------------------------- */

/* Applies a WINDOW_UPDATE of `exchange`, or else of the connection or of a stream that has ended.
 */
static int
take_backend_window_update(Http2Session *session, Exchange *exchange, const Frame *frame)
{
    long long by = increment_of(frame);
    if (!by)
        return 0;
    if (exchange != NULL) {
        if (exchange->backend.stream.send_window + by > WINDOW_MAX)
            return 0;
        exchange->backend.stream.send_window += by;
        return 1;
    }
    if (PyDict_GET_SIZE(session->streams)) /* One of Python's may wait for it. */
        return 0;
    if (frame->stream_id)
        return frame->stream_id & 1 && frame->stream_id < session->_next;
    if (session->_send_window + by > WINDOW_MAX)
        return 0;
    session->_send_window += by;
    return 1;
}

/* Takes `frame`, which `*frames` begins with, off `*frames`; perhaps with some frames behind it. */
static int
take_backend_frame(FastPath *self, PyObject *shared, const Frame *frame, Exchange *exchange,
                   Span *frames)
{
    Http2Session *session = session_of(shared);
    if (session->_block_of)
        return 0;
    if (!is_ping(frame) && frame->kind != WINDOW_UPDATE)
        return exchange == NULL ? 0 : take_response(self, exchange, frames);
    int done = is_ping(frame) ? acknowledge_frame(self, shared, frame)
                              : take_backend_window_update(session, exchange, frame);
    if (done > 0)
        *frames = without_first(*frames, frame->whole.size);
    return done;
}

/* Handles `frames` of a backend, the last of which may be incomplete; -1 with an exception. */
static int
take_backend_frames(FastPath *self, int fd, PyObject *shared, Span frames)
{
    const char *for_python = frames.at; /* Python has yet to get the frames from here on. */
    Frame frame;
    for (Span behind = frames; next_frame(&behind, &frame); behind = frames) {
        int is_ours = is_ping(&frame) || frame.kind == WINDOW_UPDATE ||
                      find_backend_stream(self, fd, frame.stream_id) != NULL;
        if (is_ours && pass_frames(self, shared, &for_python, frames.at) < 0)
            return -1;
        if (GET(stream, closed, shared) != Py_False)
            return 0;
        Exchange *exchange = find_backend_stream(self, fd, frame.stream_id);
        int done = is_ours ? take_backend_frame(self, shared, &frame, exchange, &frames) : 0;
        if (done < 0)
            return -1;
        if (done) {
            for_python = frames.at;
            continue;
        }
        int concerns_all = frame.kind == GOAWAY || (frame.kind == SETTINGS && !(frame.flags & ACK));
        if ((exchange != NULL && resume_python(self, exchange) < 0) ||
            (concerns_all && resume_python_with_all(self, fd) < 0))
            return -1;
        frames = behind;
    }
    if (!read_frame_head(frames, &frame))
        return pass_frames(self, shared, &for_python, frames.at + frames.size);
    return pass_frames(self, shared, &for_python, frames.at) < 0
               ? -1
               : keep_incomplete(session_of(shared), frames);
}

int
receive_backend_frames(FastPath *self, int fd, PyObject *shared)
{
    Http2Session *session = session_of(shared);
    if (GET(stream, closed, shared) != Py_False || !is_usable(shared) || !session->has_settings ||
        !may_read_frames(session))
        return 0;
    Span frames;
    ssize_t size = read_frames(self, shared, self->backend_frames, &frames);
    if (size > 0)
        return take_backend_frames(self, fd, shared, frames) < 0 ? -1 : 1;
    if (is_early(size))
        return 1;
    PyObject *cause = size < 0 ? read_error(records_of(shared)) : Py_NewRef(Py_None);
    int failed = cause == NULL || call(self, shared, "broke_off", cause) < 0;
    Py_XDECREF(cause);
    return failed ? -1 : 1;
}
