#include "session.h"

#include "../sockets.h"
#include "control.h"

/* The room that the first frame of a batch gets, so that most further ones need no more. */
#define FIRST_FRAMES_ROOM 4096

/* Gives `frames` a larger `size`; -1 with an exception. `PyByteArray_Resize` alone would move them
 * for each frame, as it leaves little room and gives back what it finds unused. */
static int
grow_frames(PyObject *frames, Py_ssize_t size)
{
    PyByteArrayObject *array = (PyByteArrayObject *)frames;
    if (size + (array->ob_start - array->ob_bytes) >= array->ob_alloc &&
        PyByteArray_Resize(frames, Py_MAX(size, FIRST_FRAMES_ROOM)) < 0)
        return -1;
    Py_SET_SIZE(array, size);
    array->ob_start[size] = 0;
    return 0;
}

/* Returns room for `size` more bytes of frames, which are sent after this batch; NULL with an
 * exception. */
static char *
add_frames(FastPath *self, PyObject *connection, size_t size)
{
    PyObject *frames = session_of(connection)->_out;
    Py_ssize_t before = PyByteArray_GET_SIZE(frames);
    /* If there are frames already, the code that has added them has arranged for them to be sent.
     */
    if ((!before && PyList_Append(self->writers, connection) < 0) ||
        grow_frames(frames, before + size) < 0)
        return NULL;
    return PyByteArray_AS_STRING(frames) + before;
}

int
send_frames(FastPath *self, PyObject *connection)
{
    Http2Session *session = session_of(connection);
    PyObject *frames = session->_out;
    Span unsent = {PyByteArray_AS_STRING(frames), PyByteArray_GET_SIZE(frames)};
    if (!unsent.size || is_closed(connection))
        return 0;
    Py_SETREF(session->_last_data, Py_NewRef(Py_None));
    if (!has_backlog(connection))
        unsent = send_some(connection, unsent);
    PyObject *rest = PyBytes_FromStringAndSize(unsent.at, unsent.size);
    int failed = rest == NULL || PyByteArray_Resize(frames, 0) < 0 ||
                 (unsent.size && call(self, connection, "send", rest) < 0);
    Py_XDECREF(rest);
    return failed ? -1 : 0;
}

char *
begin_block(Http2Session *session, char *to)
{
    if (!session->_owes_table_size)
        return to;
    session->_owes_table_size = 0;
    return append(to, PyBytes_AS_STRING(NO_TABLE_OBJECT), PyBytes_GET_SIZE(NO_TABLE_OBJECT));
}

int
add_message_frames(FastPath *self, PyObject *connection, uint32_t id, Span block, Span content,
                   int is_last)
{
    size_t data_frames = (content.size + FRAME_BYTES_MAX - 1) / FRAME_BYTES_MAX;
    if (!data_frames && !block.size)
        data_frames = is_last;
    size_t size = (data_frames + (block.size > 0)) * FRAME_HEAD_BYTES + block.size + content.size;
    char *to = size ? add_frames(self, connection, size) : self->out;
    if (to == NULL)
        return -1;
    if (block.size)
        to = write_frame(to, HEADERS, END_HEADERS | (is_last && !data_frames ? END_STREAM : 0), id,
                         block);
    while (data_frames--) {
        Span part = {content.at, Py_MIN(content.size, (size_t)FRAME_BYTES_MAX)};
        to = write_frame(to, DATA, is_last && !data_frames ? END_STREAM : 0, id, part);
        content = without_first(content, part.size);
    }
    return 0;
}

static int
grow_window(FastPath *self, PyObject *connection, uint32_t stream_id, long by)
{
    assert(by > 0 && by <= WINDOW_MAX);
    char number[sizeof(uint32_t)],
        *to = add_frames(self, connection, FRAME_HEAD_BYTES + sizeof(number));
    write_number(number, by);
    if (to == NULL)
        return -1;
    write_frame(to, WINDOW_UPDATE, 0, stream_id, (Span){number, sizeof(number)});
    return 0;
}

void
use_receive_windows(PyObject *connection, Stream *stream, long size)
{
    assert(size <= stream->receive_window);
    stream->receive_window -= size;
    session_of(connection)->_receive_window -= size;
}

int
reopen_stream_window(FastPath *self, PyObject *connection, Stream *stream)
{
    if (stream->unacknowledged_bytes < stream->window_bytes / 2)
        return 0;
    Http2Session *session = session_of(connection);
    long wider = Py_MIN(Py_MAX(0, session->_window_bytes_max - stream->window_bytes),
                        Py_MIN(session->_spare_window_bytes, stream->unacknowledged_bytes));
    session->_spare_window_bytes -= wider;
    if (grow_window(self, connection, stream->id, stream->unacknowledged_bytes + wider) < 0)
        return -1;
    stream->window_bytes += wider;
    stream->receive_window += stream->unacknowledged_bytes + wider;
    stream->unacknowledged_bytes = 0;
    return 0;
}

int
give_back(FastPath *self, PyObject *connection, long size)
{
    Http2Session *session = session_of(connection);
    long owed = session->_unacknowledged_bytes += size;
    if (owed < session->_window_bytes / 2)
        return 0;
    session->_unacknowledged_bytes = 0;
    session->_receive_window += owed;
    return grow_window(self, connection, 0, owed);
}

int
acknowledge(FastPath *self, PyObject *connection, Stream *stream, long size, int has_ended)
{
    stream->unacknowledged_bytes += size;
    if (!has_ended && reopen_stream_window(self, connection, stream) < 0)
        return -1;
    return give_back(self, connection, size);
}

Stream
open_stream(Http2Session *session, uint32_t id)
{
    long window_bytes = session->_window_bytes;
    return (Stream){id, session->_first_send_window, window_bytes, window_bytes, 0};
}

BodyPiece
gather_body(Span *frames, uint32_t stream_id, BodyRoom room)
{
    BodyPiece piece = {{room.to, 0}, 0, 0};
    long framing_bytes = room.is_chunked ? CHUNK_ROOM : 0;
    Frame frame;
    for (Span rest = *frames; !piece.is_last && next_frame(&rest, &frame); *frames = rest) {
        long size = frame.payload.size;
        if (frame.kind != DATA || frame.stream_id != stream_id || frame.flags & PADDED ||
            !(size || frame.flags & END_STREAM) ||
            piece.content_bytes + size > room.content_bytes_max ||
            (long)piece.text.size + size + framing_bytes > room.room_bytes)
            break;
        piece.is_last = frame.flags & END_STREAM;
        char *to = room.to + piece.text.size;
        to = room.is_chunked ? write_chunk(to, frame.payload, piece.is_last)
                             : append(to, frame.payload.at, size);
        piece.text.size = to - room.to;
        piece.content_bytes += size;
    }
    return piece;
}

inline int
is_ping(const Frame *frame)
{
    return frame->kind == PING && !(frame->flags & ACK) && !frame->stream_id &&
           frame->payload.size == PING_BYTES;
}

int
acknowledge_frame(FastPath *self, PyObject *connection, const Frame *frame)
{
    Span payload;
    if (!awaits_ack(frame, &payload))
        return 1;
    char *to = add_frames(self, connection, FRAME_HEAD_BYTES + payload.size);
    if (to == NULL)
        return -1;
    write_frame(to, frame->kind, ACK, 0, payload);
    return 1;
}

int
pass_frames(FastPath *self, PyObject *connection, const char **begin, const char *end)
{
    assert(*begin <= end);
    Span frames = {*begin, end - *begin};
    *begin = end;
    if (!frames.size || is_closed(connection))
        return 0;
    return call_with_bytes(self, connection, "receive_frames", frames);
}

ssize_t
read_frames(FastPath *self, PyObject *connection, char *to, Span *bytes)
{
    assert(may_read_frames(session_of(connection)));
    ssize_t size = receive_from(connection, to);
    if (size <= 0)
        return size;
    Http2Session *session = session_of(connection);
    Span begun = span_of(session->_begun);
    append(to - begun.size, begun.at, begun.size);
    *bytes = (Span){to - begun.size, begun.size + size};
    Py_SETREF(session->_begun, Py_NewRef(self->no_bytes));
    note_progress(self, connection);
    return size;
}

int
keep_incomplete(Http2Session *session, Span rest)
{
    PyObject *begun = PyBytes_FromStringAndSize(rest.at, rest.size);
    if (begun != NULL)
        Py_SETREF(session->_begun, Py_NewRef(begun));
    return succeeded(begun);
}
