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

/* Accounts for `size` bytes of an exchange's request, which go to its backend; -1 with an
 * exception. */
static int
account_upload(FastPath *self, Exchange *exchange, long size)
{
    if (!size)
        return 0;
    use_receive_windows(exchange->connection, &exchange->stream, size);
    return acknowledge(self, exchange->connection, &exchange->stream, size, exchange->rest.is_over);
}

/* Reads the request of a HEADERS frame, and takes the start of its body off `*later_frames` into
 * `*body`; 0: for Python. */
static int
read_stream(FastPath *self, const Client *client, const Frame *frame, Span *later_frames,
            Block *block, BodyPiece *body, Outgoing *outgoing)
{
    Http2Session *session = session_of(client->connection);
    Decoder *decoder = decoder_of(session);
    int has_body = !(frame->flags & END_STREAM), is_chunked = has_body;
    Span text;
    begin_decoding(decoder, self->strings, block);
    if (!find_block(frame, &text) || !decode_block(decoder, text, block))
        return 0;
    Writer message = writer_of(self->translated);
    if (!translate_request(block->fields, block->count, &is_chunked, &message))
        return 0;
    *body = (BodyPiece){TEXT(""), 0, 1};
    if (has_body) {
        Stream stream = open_stream(session, frame->stream_id);
        BodyRoom room = {&message, receive_room(session, &stream), is_chunked};
        *body = gather_body(later_frames, frame->stream_id, room);
    }
    if (!read_outgoing(self, client, written(&message), outgoing))
        return 0;
    /* The stream, and not the length, says where the body ends. An empty one is for Python. */
    Request *request = &outgoing->request;
    if ((body->is_last && !request->rest.is_over) ||
        (has_body && request->rest.is_over && !request->body.size))
        return 0;
    request->rest.is_over = body->is_last;
    return 1;
}

/* Opens and ends a stream with the response of this node's own that `outgoing` has. */
static int
answer_by_http2(FastPath *self, PyObject *connection, uint32_t stream_id, const Outgoing *outgoing)
{
    Http2Session *session = session_of(connection);
    Span head = {outgoing->unsent.at, outgoing->unsent.size - outgoing->answer_body_bytes};
    Span body = without_first(outgoing->unsent, head.size);
    Writer fields = writer_of(self->strings);
    begin_block(session, &fields);
    translate_response(head, &fields);
    if (fields.has_overflowed)
        return raise_overflow("the head of this node's own response");
    Span block = end_block(session, &fields);
    session->_latest = stream_id;
    session->_send_window -= (long)body.size;
    session->resets -= session->resets > 0;
    int failed =
        add_message_frames(self, connection, stream_id, block, body, 1) < 0 ||
        (PyByteArray_GET_SIZE(session->_out) >= READ_BYTES && send_frames(self, connection) < 0);
    return failed ? -1 : 1;
}

int
take_headers(FastPath *self, const Client *client, const Frame *frame, Span *later_frames)
{
    Http2Session *session = session_of(client->connection);
    if (frame->stream_id <= session->_latest || !(frame->stream_id & 1) ||
        PyDict_GET_SIZE(session->streams) + session->lent_streams >= session->_streams_max)
        return 0;
    Block block;
    BodyPiece body;
    Outgoing outgoing;
    Span rest = *later_frames;
    int done = read_stream(self, client, frame, &rest, &block, &body, &outgoing);
    if (done)
        done = forward_request(self, client, &outgoing);
    if (done <= 0)
        return done;
    *later_frames = rest;
    Exchange *exchange = outgoing.exchange;
    if (exchange == NULL)
        return commit_block(decoder_of(session), &block) < 0
                   ? -1
                   : answer_by_http2(self, client->connection, frame->stream_id, &outgoing);
    exchange->stream = open_stream(session, frame->stream_id);
    session->lent_streams++;
    session->_latest = frame->stream_id;
    int failed = commit_block(decoder_of(session), &block) < 0 ||
                 account_upload(self, exchange, body.content_bytes) < 0 ||
                 (outgoing.unsent.size && resume_python_with(self, exchange, outgoing.unsent) < 0);
    return failed ? -1 : 1;
}

int
take_data(FastPath *self, Exchange *exchange, Span *frames)
{
    Writer text = writer_of(self->translated);
    BodyRoom room = {&text, receive_room(session_of(exchange->connection), &exchange->stream),
                     exchange->rest.is_chunked};
    if (!room.is_chunked)
        room.content_bytes_max =
            Py_MIN((long long)room.content_bytes_max, (long long)exchange->rest.left_bytes);
    /* Once a response has begun, Python cannot take over with a piece that is yet to be sent. */
    if (exchange->backend.stream.id)
        room.content_bytes_max = Py_MIN(room.content_bytes_max, upload_room(exchange));
    Span rest = *frames;
    BodyPiece body = gather_body(&rest, exchange->stream.id, room);
    if (exchange->rest.is_over || rest.size == frames->size ||
        !takes_body(exchange, body.text.size) ||
        (body.is_last && body.text.size < exchange->rest.left_bytes))
        return 0;
    *frames = rest;
    if (!room.is_chunked)
        exchange->rest.left_bytes -= body.text.size;
    exchange->rest.is_over = body.is_last;
    return account_upload(self, exchange, body.content_bytes) < 0 ||
                   forward_body(self, exchange, body.text) < 0
               ? -1
               : 1;
}

/* The response -------------------------------------------------------------------------------- */

/* Does for the stream of `exchange` what `Http2Session._sent_end` does. */
static void
end_stream(Http2Session *session, const Exchange *exchange)
{
    session->lent_streams--;
    session->resets -= session->resets > 0;
    session->_spare_window_bytes += exchange->stream.window_bytes - session->_window_bytes;
}

/* Returns how much content the windows of `exchange` have room for. */
static size_t
window_room(const Exchange *exchange)
{
    long long window = session_of(exchange->connection)->_send_window;
    return Py_MAX(0, Py_MIN(window, exchange->stream.send_window));
}

/* Adds the frames of a header `block` and of `content`; -1 with an exception. */
static int
add_response_frames(FastPath *self, Exchange *exchange, Span block, Span content, int is_last)
{
    exchange->stream.send_window -= (long)content.size;
    session_of(exchange->connection)->_send_window -= (long)content.size;
    note_progress(self, exchange->connection);
    return add_message_frames(self, exchange->connection, exchange->stream.id, block, content,
                              is_last);
}

/* Ends `exchange` if its client has been given everything, or stalls it with `unsent`. Sends the
 * frames if there are many. -1 with an exception. */
static int
finish_delivery(FastPath *self, Exchange *exchange, Span unsent, PyObject *counts)
{
    PyObject *connection = Py_NewRef(exchange->connection);
    Http2Session *session = session_of(connection);
    int result = 0;
    if (unsent.size)
        result = stall(self, exchange, unsent);
    else if (exchange->response.rest.is_over && !is_stalled(exchange)) {
        end_stream(session, exchange);
        result = end_exchange(self, exchange, counts);
    }
    if (result == 0 && PyByteArray_GET_SIZE(session->_out) >= READ_BYTES)
        result = send_frames(self, connection);
    Py_DECREF(connection);
    return result;
}

/* Returns whether Python would read the whole response ahead of its client, which frees the
 * backend. `size` bytes of it have just arrived. */
static int
is_small_response(const Exchange *exchange, const Piece *piece, size_t size)
{
    return exchange->response.body_bytes + size + piece->rest.left_bytes <
           (size_t)BACKLOG_BYTES_MAX;
}

int
deliver_by_http2(FastPath *self, Exchange *exchange, const Piece *piece)
{
    assert(exchange->stream.id != 0 && !is_stalled(exchange));
    PyObject *connection = exchange->connection;
    Span content = content_of(piece->body, piece->before, self->translated);
    if (content.at == NULL)
        return 0;
    Span block = TEXT(""), trailers = piece->trailers;
    int is_small = is_small_response(exchange, piece, content.size);
    int is_blocked = has_backlog(connection) && !(is_small && may_add_to_backlog(connection));
    Span taken = {content.at, is_blocked ? 0 : Py_MIN(content.size, window_room(exchange))};
    Span unsent = without_first(content, taken.size);
    if (piece->head.size > (size_t)FRAME_BYTES_MAX / 2 ||
        (piece->head.size && !may_add_to_backlog(connection)) ||
        (unsent.size && (exchange->backend.stream.id || (is_small && piece->head.size))))
        return 0;
    if (piece->head.size) {
        Writer fields = writer_of(self->strings);
        begin_block(session_of(connection), &fields);
        translate_response(piece->head, &fields);
        if (fields.has_overflowed)
            return 0;
        block = end_block(session_of(connection), &fields);
    }
    note_piece(self, exchange, piece, content.size);
    int is_last = piece->rest.is_over && !unsent.size && !trailers.size;
    if (add_response_frames(self, exchange, block, taken, is_last) < 0 ||
        (trailers.size && add_response_frames(self, exchange, trailers, TEXT(""), 1) < 0))
        return -1;
    if (unsent.size && is_small)
        return resume_python_with(self, exchange, unsent) < 0 ? -1 : 1;
    return finish_delivery(self, exchange, unsent, piece->counts) < 0 ? -1 : 1;
}

/* Returns the stalled exchange that may send and has waited longest; NULL if there is none. */
static Exchange *
next_to_continue(FastPath *self, int fd)
{
    Exchange *found = NULL;
    for (Exchange *exchange = exchange_at(self, fd); exchange != NULL; exchange = exchange->next)
        if (is_stalled(exchange) && exchange->stream.id && exchange->client_fd == fd &&
            exchange->stream.send_window > 0 &&
            (found == NULL || exchange->progress_at <= found->progress_at))
            found = exchange;
    return found;
}

/* Sends as much of what `exchange` has kept as its windows allow; -1 with an exception. */
static int
continue_stream(FastPath *self, Exchange *exchange)
{
    PyObject *counts = counts_to_end(exchange);
    if (counts == NULL)
        return PyErr_Occurred() ? -1 : resume_python(self, exchange);
    Span *unsent = &exchange->stall.unsent;
    Span taken = {unsent->at, Py_MIN(unsent->size, window_room(exchange))};
    *unsent = without_first(*unsent, taken.size);
    exchange->progress_at = self->now_s;
    int is_last = exchange->response.rest.is_over && !unsent->size;
    if (add_response_frames(self, exchange, TEXT(""), taken, is_last) < 0 ||
        (!unsent->size && end_stall(self, exchange) < 0))
        return -1;
    return finish_delivery(self, exchange, TEXT(""), counts);
}

int
continue_stalled_streams(FastPath *self, int fd)
{
    for (Exchange *exchange;
         self->stalled_exchanges && (exchange = next_to_continue(self, fd)) != NULL;) {
        PyObject *connection = exchange->connection;
        /* If streams wait in Python too, it has to share the line among all of them. */
        int is_for_python = has_python_writers(connection);
        if (!is_for_python && (has_backlog(connection) || !window_room(exchange)))
            break;
        if ((is_for_python ? resume_python : continue_stream)(self, exchange) < 0)
            return -1;
    }
    return 0;
}
