#include "exchange.h"

#include "../back_pressure.h"
#include "../backend/http2_requests.h"
#include "../backend/requests.h"
#include "../backend/responses.h"
#include "../http1_syntax.h"
#include "../owned/http_client.h"
#include "../plan/request.h"
#include "../python_objects.h"
#include "../sockets.h"
#include "hpack_syntax.h"
#include "session.h"

/* The request --------------------------------------------------------------------------------- */

/* Accounts for `size` bytes of a flight's request, which go to its backend; -1 with an
 * exception. */
static int
account_upload(FastPath *self, Flight *flight, long size)
{
    if (!size)
        return 0;
    use_receive_windows(flight->connection, &flight->stream, size);
    return acknowledge(self, flight->connection, &flight->stream, size, flight->rest.is_over);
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
    char *end =
        translate_request(block->fields, block->count, &is_chunked, self->translated, READ_BYTES);
    if (end == NULL)
        return 0;
    Span message = {self->translated, end - self->translated};
    *body = (BodyPiece){{end, 0}, 0, 1};
    if (has_body) {
        Stream stream = open_stream(session, frame->stream_id);
        BodyRoom room = {end, READ_BYTES - message.size, receive_room(session, &stream),
                         is_chunked};
        *body = gather_body(later_frames, frame->stream_id, room);
    }
    message.size += body->text.size;
    if (!read_outgoing(self, client, message, outgoing))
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
    Span body = without_first(outgoing->unsent, head.size), block = {self->strings, 0};
    block.size = translate_response(head, begin_block(session, self->strings)) - block.at;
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
    Flight *flight = outgoing.flight;
    if (flight == NULL)
        return commit_block(decoder_of(session), &block) < 0
                   ? -1
                   : answer_by_http2(self, client->connection, frame->stream_id, &outgoing);
    flight->stream = open_stream(session, frame->stream_id);
    session->lent_streams++;
    session->_latest = frame->stream_id;
    int failed = commit_block(decoder_of(session), &block) < 0 ||
                 account_upload(self, flight, body.content_bytes) < 0 ||
                 (outgoing.unsent.size && resume_python_with(self, flight, outgoing.unsent) < 0);
    return failed ? -1 : 1;
}

int
take_data(FastPath *self, Flight *flight, Span *frames)
{
    BodyRoom room = {self->translated, READ_BYTES,
                     receive_room(session_of(flight->connection), &flight->stream),
                     flight->rest.is_chunked};
    if (!room.is_chunked)
        room.content_bytes_max =
            Py_MIN((long long)room.content_bytes_max, (long long)flight->rest.left_bytes);
    /* Once a response has begun, Python cannot take over with a piece that is yet to be sent. */
    if (flight->backend.stream.id)
        room.content_bytes_max = Py_MIN(room.content_bytes_max, upload_room(flight));
    Span rest = *frames;
    BodyPiece body = gather_body(&rest, flight->stream.id, room);
    if (flight->rest.is_over || rest.size == frames->size || !takes_body(flight, body.text.size) ||
        (body.is_last && body.text.size < flight->rest.left_bytes))
        return 0;
    *frames = rest;
    if (!room.is_chunked)
        flight->rest.left_bytes -= body.text.size;
    flight->rest.is_over = body.is_last;
    return account_upload(self, flight, body.content_bytes) < 0 ||
                   forward_body(self, flight, body.text) < 0
               ? -1
               : 1;
}

/* The response -------------------------------------------------------------------------------- */

/* Does for the stream of `flight` what `Http2Session._sent_end` does. */
static void
end_stream(Http2Session *session, const Flight *flight)
{
    session->lent_streams--;
    session->resets -= session->resets > 0;
    session->_spare_window_bytes += flight->stream.window_bytes - session->_window_bytes;
}

/* Returns how much content the windows of `flight` have room for. */
static size_t
window_room(const Flight *flight)
{
    long long window = session_of(flight->connection)->_send_window;
    return Py_MAX(0, Py_MIN(window, flight->stream.send_window));
}

/* Adds the frames of a header `block` and of `content`; -1 with an exception. */
static int
add_response_frames(FastPath *self, Flight *flight, Span block, Span content, int is_last)
{
    flight->stream.send_window -= (long)content.size;
    session_of(flight->connection)->_send_window -= (long)content.size;
    note_progress(self, flight->connection);
    return add_message_frames(self, flight->connection, flight->stream.id, block, content, is_last);
}

/* Ends `flight` if its client has been given everything, or stalls it with `unsent`. Sends the
 * frames if there are many. -1 with an exception. */
static int
finish_delivery(FastPath *self, Flight *flight, Span unsent, PyObject *counts)
{
    PyObject *connection = Py_NewRef(flight->connection);
    Http2Session *session = session_of(connection);
    int result = 0;
    if (unsent.size)
        result = stall(self, flight, unsent);
    else if (flight->response.rest.is_over && !is_stalled(flight)) {
        end_stream(session, flight);
        result = end_exchange(self, flight, counts);
    }
    if (result == 0 && PyByteArray_GET_SIZE(session->_out) >= READ_BYTES)
        result = send_frames(self, connection);
    Py_DECREF(connection);
    return result;
}

/* Returns whether Python would read the whole response ahead of its client, which frees the
 * backend. `size` bytes of it have just arrived. */
static int
is_small_response(const Flight *flight, const Piece *piece, size_t size)
{
    return flight->response.body_bytes + size + piece->rest.left_bytes < (size_t)BACKLOG_BYTES_MAX;
}

int
deliver_by_http2(FastPath *self, Flight *flight, const Piece *piece)
{
    assert(flight->stream.id != 0 && !is_stalled(flight));
    PyObject *connection = flight->connection;
    Span content = content_of(piece->body, piece->before, self->translated);
    Span block = {self->strings, 0}, trailers = piece->trailers;
    int is_small = is_small_response(flight, piece, content.size);
    int is_blocked = has_backlog(connection) && !(is_small && may_add_to_backlog(connection));
    Span taken = {content.at, is_blocked ? 0 : Py_MIN(content.size, window_room(flight))};
    Span unsent = without_first(content, taken.size);
    if (piece->head.size > (size_t)FRAME_BYTES_MAX / 2 ||
        (piece->head.size && !may_add_to_backlog(connection)) ||
        (unsent.size && (flight->backend.stream.id || (is_small && piece->head.size))))
        return 0;
    if (piece->head.size)
        block.size =
            translate_response(piece->head, begin_block(session_of(connection), self->strings)) -
            block.at;
    note_piece(self, flight, piece, content.size);
    int is_last = piece->rest.is_over && !unsent.size && !trailers.size;
    if (add_response_frames(self, flight, block, taken, is_last) < 0 ||
        (trailers.size && add_response_frames(self, flight, trailers, TEXT(""), 1) < 0))
        return -1;
    if (unsent.size && is_small)
        return resume_python_with(self, flight, unsent) < 0 ? -1 : 1;
    return finish_delivery(self, flight, unsent, piece->counts) < 0 ? -1 : 1;
}

/* Returns the stalled flight that may send and has waited longest; NULL if there is none. */
static Flight *
next_to_continue(FastPath *self, int fd)
{
    Flight *found = NULL;
    for (Flight *flight = flight_at(self, fd); flight != NULL; flight = flight->next)
        if (is_stalled(flight) && flight->stream.id && flight->client_fd == fd &&
            flight->stream.send_window > 0 &&
            (found == NULL || flight->progress_at <= found->progress_at))
            found = flight;
    return found;
}

/* Sends as much of what `flight` has kept as its windows allow; -1 with an exception. */
static int
continue_stream(FastPath *self, Flight *flight)
{
    PyObject *counts = counts_to_end(flight);
    if (counts == NULL)
        return PyErr_Occurred() ? -1 : resume_python(self, flight);
    Span *unsent = &flight->stall.unsent;
    Span taken = {unsent->at, Py_MIN(unsent->size, window_room(flight))};
    *unsent = without_first(*unsent, taken.size);
    flight->progress_at = self->now_s;
    int is_last = flight->response.rest.is_over && !unsent->size;
    if (add_response_frames(self, flight, TEXT(""), taken, is_last) < 0 ||
        (!unsent->size && end_stall(self, flight) < 0))
        return -1;
    return finish_delivery(self, flight, TEXT(""), counts);
}

int
continue_stalled_streams(FastPath *self, int fd)
{
    for (Flight *flight; self->stalled_flights && (flight = next_to_continue(self, fd)) != NULL;) {
        PyObject *connection = flight->connection;
        /* If streams wait in Python too, it has to share the line among all of them. */
        int is_for_python = has_python_writers(connection);
        if (!is_for_python && (has_backlog(connection) || !window_room(flight)))
            break;
        if ((is_for_python ? resume_python : continue_stream)(self, flight) < 0)
            return -1;
    }
    return 0;
}
