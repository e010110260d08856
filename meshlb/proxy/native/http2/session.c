#include "session.h"

#include "../sockets.h"
#include "control.h"

/* The least that is allocated for queued frames, so that most further frames need no reallocation.
 */
#define FRAME_QUEUE_BYTES_MIN 4096

/* Grows the bytearray `frames` to `size` bytes. Returns 0, or -1 with an exception set.
 *
 * `PyByteArray_Resize` alone would move the bytes for each frame, because it allocates little spare
 * memory, and frees what it finds unused. So the size is set directly while the allocation
 * suffices.
 */
static int
grow_frame_queue(PyObject *frames, Py_ssize_t size)
{
    PyByteArrayObject *array = (PyByteArrayObject *)frames;
    if (size + (array->ob_start - array->ob_bytes) >= array->ob_alloc &&
        PyByteArray_Resize(frames, Py_MAX(size, FRAME_QUEUE_BYTES_MIN)) < 0)
        return -1;
    Py_SET_SIZE(array, size);
    array->ob_start[size] = 0; /* CPython keeps a NUL after the content of a bytearray. */
    return 0;
}

/* Extends the connection's queue of frames by `size` bytes, and points the writer `*to` at them.
 * Call `check_reserved_frames` after writing. Returns 0, or -1 with an exception set.
 */
static int
reserve_frame_bytes(FastPath *self, PyObject *connection, size_t size, Writer *to)
{
    PyObject *frames = session_of(connection)->_out;
    Py_ssize_t queued_bytes = PyByteArray_GET_SIZE(frames);
    /* The first frame schedules a flush after the current batch of epoll events. If frames are
     * queued already, the code that has added them has done so.
     */
    if ((!queued_bytes && PyList_Append(self->unflushed_connections, connection) < 0) ||
        grow_frame_queue(frames, queued_bytes + size) < 0)
        return -1;
    *to = writer_at(PyByteArray_AS_STRING(frames) + queued_bytes, size);
    return 0;
}

/* Checks that `to` has filled exactly the bytes that `reserve_frame_bytes` has reserved, and
 * returns 0. Otherwise it removes them from the queue, and returns -1 with an exception set.
 */
static int
check_reserved_frames(PyObject *connection, const Writer *to)
{
    if (!to->has_overflowed && !free_bytes_of(to))
        return 0;
    PyObject *frames = session_of(connection)->_out;
    if (PyByteArray_Resize(frames, to->begin - PyByteArray_AS_STRING(frames)) < 0)
        return -1;
    return raise_overflow("frames");
}

int
flush_frames(FastPath *self, PyObject *connection)
{
    Http2Session *session = session_of(connection);
    PyObject *frames = session->_out;
    Span unsent = {PyByteArray_AS_STRING(frames), PyByteArray_GET_SIZE(frames)};
    if (!unsent.size || is_closed(connection))
        return 0;

    /* Python's offsets of the latest DATA frame are no longer valid once the queue is emptied. */
    Py_SETREF(session->_last_data_frame, Py_NewRef(Py_None));
    /* Bytes in Python's backlog have to go first. Python adds to it whatever is not sent here. */
    if (!has_backlog(connection))
        unsent = send_some(connection, unsent);
    PyObject *remainder = PyBytes_FromStringAndSize(unsent.at, unsent.size);
    int failed = remainder == NULL || PyByteArray_Resize(frames, 0) < 0 ||
                 (unsent.size && call_python(self, connection, "send", remainder) < 0);
    Py_XDECREF(remainder);
    return failed ? -1 : 0;
}

void
begin_header_block(const Http2Session *session, Writer *to)
{
    /* The first block on a connection announces that this side uses no dynamic HPACK table. */
    if (session->_owes_table_size)
        append(to, span_of(NO_TABLE_OBJECT));
}

Span
end_header_block(Http2Session *session, const Writer *block)
{
    session->_owes_table_size = 0;
    return written(block);
}

int
queue_message_frames(FastPath *self, PyObject *connection, uint32_t stream_id, Span block,
                     Span content, int ends_stream)
{
    size_t data_frame_count = (content.size + FRAME_BYTES_MAX - 1) / FRAME_BYTES_MAX;
    /* If there is nothing else to carry END_STREAM, it needs an empty DATA frame. */
    if (!data_frame_count && !block.size && ends_stream)
        data_frame_count = 1;
    size_t frame_count = block.size ? data_frame_count + 1 : data_frame_count;
    size_t size = frame_count * FRAME_HEAD_BYTES + block.size + content.size;
    if (!size)
        return 0;

    Writer to;
    if (reserve_frame_bytes(self, connection, size, &to) < 0)
        return -1;
    if (block.size)
        write_frame(&to, HEADERS, END_HEADERS | (ends_stream && !data_frame_count ? END_STREAM : 0),
                    stream_id, block);
    while (data_frame_count--) {
        Span part = {content.at, Py_MIN(content.size, (size_t)FRAME_BYTES_MAX)};
        write_frame(&to, DATA, ends_stream && !data_frame_count ? END_STREAM : 0, stream_id, part);
        content = without_first(content, part.size);
    }
    return check_reserved_frames(connection, &to);
}

/* Queues a WINDOW_UPDATE; the stream id 0 stands for the connection. Returns 0, or -1 with an
 * exception set.
 */
static int
queue_window_update(FastPath *self, PyObject *connection, uint32_t stream_id, long increment)
{
    assert(increment > 0 && increment <= WINDOW_MAX);
    char payload[sizeof(uint32_t)];
    Writer payload_writer = ARRAY_WRITER(payload);
    write_uint32(&payload_writer, increment);

    Writer to;
    if (reserve_frame_bytes(self, connection, FRAME_HEAD_BYTES + sizeof(payload), &to) < 0)
        return -1;
    write_frame(&to, WINDOW_UPDATE, 0, stream_id, written(&payload_writer));
    return check_reserved_frames(connection, &to);
}

void
charge_receive_windows(PyObject *connection, Stream *stream, long size)
{
    assert(size <= stream->receive_window);
    stream->receive_window -= size;
    session_of(connection)->_receive_window -= size;
}

int
reopen_stream_window(FastPath *self, PyObject *connection, Stream *stream)
{
    /* Consumed bytes are returned to the peer only once they fill half of the window. */
    if (stream->unacknowledged_bytes < stream->window_bytes / 2)
        return 0;

    /* A long round trip needs a large window. So it also grows by as much as was consumed, up to
     * its limit, out of a reserve that all streams of the connection share. */
    Http2Session *session = session_of(connection);
    long growth_bytes = Py_MIN(Py_MAX(0, session->_window_bytes_max - stream->window_bytes),
                               Py_MIN(session->_spare_window_bytes, stream->unacknowledged_bytes));
    session->_spare_window_bytes -= growth_bytes;
    if (queue_window_update(self, connection, stream->id,
                            stream->unacknowledged_bytes + growth_bytes) < 0)
        return -1;
    stream->window_bytes += growth_bytes;
    stream->receive_window += stream->unacknowledged_bytes + growth_bytes;
    stream->unacknowledged_bytes = 0;
    return 0;
}

int
replenish_connection_window(FastPath *self, PyObject *connection, long size)
{
    Http2Session *session = session_of(connection);
    session->_unacknowledged_bytes += size;
    long increment = session->_unacknowledged_bytes;
    if (increment < session->_window_bytes / 2)
        return 0;
    session->_unacknowledged_bytes = 0;
    session->_receive_window += increment;
    return queue_window_update(self, connection, 0, increment);
}

int
acknowledge_data(FastPath *self, PyObject *connection, Stream *stream, long size,
                 int has_received_end)
{
    stream->unacknowledged_bytes += size;
    if (!has_received_end && reopen_stream_window(self, connection, stream) < 0)
        return -1;
    return replenish_connection_window(self, connection, size);
}

Stream
initial_stream_state(Http2Session *session, uint32_t id)
{
    long window_bytes = session->_window_bytes;
    return (Stream){.id = id,
                    .send_window = session->_initial_send_window,
                    .receive_window = window_bytes,
                    .window_bytes = window_bytes};
}

BodyPiece
gather_body(Span *frames, uint32_t stream_id, BodyTarget target)
{
    BodyPiece piece = {.http1_bytes = {target.to->end, 0}};
    Frame frame;
    for (Span remaining = *frames; !piece.ends_stream && next_frame(&remaining, &frame);
         *frames = remaining) {
        long size = frame.payload.size;
        /* Padding is left to Python, and so are empty frames that do not end the stream, which
         * count towards the flood limit.
         */
        if (frame.type != DATA || frame.stream_id != stream_id || frame.flags & PADDED ||
            !(size || frame.flags & END_STREAM) ||
            piece.content_bytes + size > target.content_bytes_max)
            break;

        /* Write through a copy, so that a frame that does not fit leaves the writer unchanged. */
        Writer attempt = *target.to;
        if (target.is_chunked)
            write_chunk(&attempt, frame.payload, frame.flags & END_STREAM);
        else
            append(&attempt, frame.payload);
        if (attempt.has_overflowed)
            break;
        *target.to = attempt;
        piece.ends_stream = frame.flags & END_STREAM;
        piece.http1_bytes = written_since(target.to, piece.http1_bytes.at);
        piece.content_bytes += size;
    }
    return piece;
}

inline int
is_ping_request(const Frame *frame)
{
    return frame->type == PING && !(frame->flags & ACK) && !frame->stream_id &&
           frame->payload.size == PING_BYTES;
}

int
acknowledge_frame(FastPath *self, PyObject *connection, const Frame *frame)
{
    Span payload;
    if (!needs_ack(frame, &payload))
        return 1;
    Writer to;
    if (reserve_frame_bytes(self, connection, FRAME_HEAD_BYTES + payload.size, &to) < 0)
        return -1;
    write_frame(&to, frame->type, ACK, 0, payload);
    return check_reserved_frames(connection, &to) < 0 ? -1 : 1;
}

int
pass_frames_to_python(FastPath *self, PyObject *connection, const char **begin, const char *end)
{
    assert(*begin <= end);
    Span frames = {*begin, end - *begin};
    *begin = end;
    if (!frames.size || is_closed(connection))
        return 0;
    return call_python_with_bytes(self, connection, "receive_frames", frames);
}

ssize_t
read_frames(FastPath *self, PyObject *connection, Buffer buffer, Span *bytes)
{
    Http2Session *session = session_of(connection);
    Span incomplete = span_of(session->_partial_frame);
    if (incomplete.size + READ_BYTES > buffer.size) {
        errno = ENOBUFS;
        return -1;
    }

    char *to = buffer.at + buffer.size - READ_BYTES;
    ssize_t size = receive_from(connection, to);
    if (size <= 0)
        return size;
    memcpy(to - incomplete.size, incomplete.at, incomplete.size);
    *bytes = (Span){to - incomplete.size, incomplete.size + size};
    Py_SETREF(session->_partial_frame, Py_NewRef(self->empty_bytes));
    note_progress(self, connection);
    return size;
}

int
keep_incomplete_frame(Http2Session *session, Span incomplete)
{
    PyObject *copy = PyBytes_FromStringAndSize(incomplete.at, incomplete.size);
    if (copy != NULL)
        Py_SETREF(session->_partial_frame, Py_NewRef(copy));
    return discard_result(copy);
}
