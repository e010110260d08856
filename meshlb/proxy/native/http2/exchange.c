#include "exchange.h"

#include "../backend/http2_requests.h"
#include "../backend/requests.h"
#include "../backend/responses.h"
#include "../http1_syntax.h"
#include "../plan/request.h"
#include "../python_objects.h"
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
    if (flight->rest.is_over || rest.size == frames->size ||
        (body.is_last && body.text.size < flight->rest.left_bytes))
        return 0;
    *frames = rest;
    flight->uploaded_at = self->now_s;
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

int
deliver_by_http2(FastPath *self, Flight *flight, const Piece *piece)
{
    assert(flight->stream.id != 0);
    PyObject *connection = flight->connection;
    Http2Session *session = session_of(connection);
    Span content = content_of(piece->body, piece->before, self->translated);
    Span block = {self->strings, 0}, trailers = piece->trailers;
    long window = session->_send_window;
    if (GET(stream, backlog, connection) != Py_None ||
        piece->head.size > (size_t)FRAME_BYTES_MAX / 2 ||
        (content.size && (long)content.size > Py_MIN(window, flight->stream.send_window)))
        return 0;
    if (piece->head.size)
        block.size =
            translate_response(piece->head, begin_block(session, self->strings)) - block.at;
    flight->stream.send_window -= content.size;
    note_piece(self, flight, piece, content.size);
    SET(stream, progress_at, connection, self->now);
    Py_INCREF(connection);
    session->_send_window -= (long)content.size;
    int failed = add_message_frames(self, connection, flight->stream.id, block, content,
                                    piece->rest.is_over && !trailers.size) < 0 ||
                 (trailers.size && add_message_frames(self, connection, flight->stream.id, trailers,
                                                      TEXT(""), 1) < 0);
    if (!failed && piece->rest.is_over) {
        end_stream(session, flight);
        failed = end_exchange(self, flight, piece->counts) < 0;
    }
    failed = failed || (PyByteArray_GET_SIZE(session->_out) >= READ_BYTES &&
                        send_frames(self, connection) < 0);
    Py_DECREF(connection);
    return failed ? -1 : 1;
}
