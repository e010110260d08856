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

/* Lets `*to` write `size` more bytes of frames, which are sent after this batch; -1 with an
 * exception. */
static int
begin_frames(FastPath *self, PyObject *connection, size_t size, Writer *to)
{
    PyObject *frames = session_of(connection)->_out;
    Py_ssize_t before = PyByteArray_GET_SIZE(frames);
    /* If there are frames already, the code that has added them has arranged for them to be sent.
     */
    if ((!before && PyList_Append(self->writers, connection) < 0) ||
        grow_frames(frames, before + size) < 0)
        return -1;
    *to = writer_at(PyByteArray_AS_STRING(frames) + before, size);
    return 0;
}

/* Takes the frames of `to` back unless they fill their room exactly; -1 with an exception. */
static int
end_frames(PyObject *connection, const Writer *to)
{
    if (!to->has_overflowed && !room_left(to))
        return 0;
    PyObject *frames = session_of(connection)->_out;
    if (PyByteArray_Resize(frames, to->begin - PyByteArray_AS_STRING(frames)) < 0)
        return -1;
    return raise_overflow("frames");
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

void
begin_block(const Http2Session *session, Writer *to)
{
    if (session->_owes_table_size)
        append(to, span_of(NO_TABLE_OBJECT));
}

Span
end_block(Http2Session *session, const Writer *block)
{
    session->_owes_table_size = 0;
    return written(block);
}

int
add_message_frames(FastPath *self, PyObject *connection, uint32_t id, Span block, Span content,
                   int is_last)
{
    size_t data_frames = (content.size + FRAME_BYTES_MAX - 1) / FRAME_BYTES_MAX;
    if (!data_frames && !block.size)
        data_frames = is_last;
    size_t size = (data_frames + (block.size > 0)) * FRAME_HEAD_BYTES + block.size + content.size;
    if (!size)
        return 0;
    Writer to;
    if (begin_frames(self, connection, size, &to) < 0)
        return -1;
    if (block.size)
        write_frame(&to, HEADERS, END_HEADERS | (is_last && !data_frames ? END_STREAM : 0), id,
                    block);
    while (data_frames--) {
        Span part = {content.at, Py_MIN(content.size, (size_t)FRAME_BYTES_MAX)};
        write_frame(&to, DATA, is_last && !data_frames ? END_STREAM : 0, id, part);
        content = without_first(content, part.size);
    }
    return end_frames(connection, &to);
}

static int
grow_window(FastPath *self, PyObject *connection, uint32_t stream_id, long by)
{
    assert(by > 0 && by <= WINDOW_MAX);
    char bytes[sizeof(uint32_t)];
    Writer number = ARRAY_WRITER(bytes), to;
    write_number(&number, by);
    if (begin_frames(self, connection, FRAME_HEAD_BYTES + sizeof(bytes), &to) < 0)
        return -1;
    write_frame(&to, WINDOW_UPDATE, 0, stream_id, written(&number));
    return end_frames(connection, &to);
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
    BodyPiece piece = {{room.to->end, 0}, 0, 0};
    Frame frame;
    for (Span rest = *frames; !piece.is_last && next_frame(&rest, &frame); *frames = rest) {
        long size = frame.payload.size;
        if (frame.kind != DATA || frame.stream_id != stream_id || frame.flags & PADDED ||
            !(size || frame.flags & END_STREAM) ||
            piece.content_bytes + size > room.content_bytes_max)
            break;
        Writer longer = *room.to;
        if (room.is_chunked)
            write_chunk(&longer, frame.payload, frame.flags & END_STREAM);
        else
            append(&longer, frame.payload);
        if (longer.has_overflowed)
            break;
        *room.to = longer;
        piece.is_last = frame.flags & END_STREAM;
        piece.text = written_since(room.to, piece.text.at);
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
    Writer to;
    if (begin_frames(self, connection, FRAME_HEAD_BYTES + payload.size, &to) < 0)
        return -1;
    write_frame(&to, frame->kind, ACK, 0, payload);
    return end_frames(connection, &to) < 0 ? -1 : 1;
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
read_frames(FastPath *self, PyObject *connection, Buffer buffer, Span *bytes)
{
    Http2Session *session = session_of(connection);
    Span begun = span_of(session->_begun);
    if (begun.size + READ_BYTES > buffer.size) {
        errno = ENOBUFS;
        return -1;
    }
    char *to = buffer.at + buffer.size - READ_BYTES;
    ssize_t size = receive_from(connection, to);
    if (size <= 0)
        return size;
    memcpy(to - begun.size, begun.at, begun.size);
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
