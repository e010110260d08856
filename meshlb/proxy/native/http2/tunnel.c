/* Relays the bytes of a WebSocket that a client has opened on an HTTP/2 stream (RFC 8441). A tunnel
 * needs a socket of its own, so a loopback connection, the pipe, links it to the stream.
 */

#include "tunnel.h"

#include "../python_objects.h"
#include "../sockets.h"
#include "../tls.h"
#include "control.h"
#include "session.h"

#include <sys/socket.h>

PyObject *
find_websocket(Http2Session *session, uint32_t stream_id)
{
    PyObject *stream = find_python_stream(session, stream_id);
    return stream != NULL && GET(request_stream, _pipe, stream) != Py_None ? stream : NULL;
}

int
on_websocket_data_frame(FastPath *self, const Client *client, const Frame *frame, Span *frames)
{
    PyObject *connection = client->connection;
    Http2Session *session = session_of(connection);
    PyObject *python_stream = find_websocket(session, frame->stream_id);
    if (python_stream == NULL)
        return 0;
    PyObject *pipe = GET(request_stream, _pipe, python_stream);
    StreamState *state = AS(StreamState, python_stream);
    /* The flow-control functions work on a `Stream`, so use a copy, and write it back below. */
    Stream stream = {.id = frame->stream_id,
                     .receive_window = state->receive_window,
                     .window_bytes = state->window_bytes,
                     .unacknowledged_bytes = state->unacknowledged_bytes};
    long size = frame->payload.size;
    /* Python handles flags (END_STREAM and padding), empty frames, protocol errors, and a pipe that
     * is closed or has unsent bytes. */
    if (frame->flags || !size || size > receivable_bytes(session, &stream) ||
        state->has_received_end || GET(stream, closed, pipe) != Py_False ||
        GET(stream, backlog, pipe) != Py_None)
        return 0;

    *frames = without_first(*frames, frame->raw.size);
    Span unsent = send_some(pipe, frame->payload);
    SET(request_stream, progress_at, python_stream, self->now);
    charge_receive_windows(connection, &stream, size);
    if (!unsent.size &&
        acknowledge_data(self, connection, &stream, size, /* has_received_end */ 0) < 0)
        return -1;
    state->receive_window = stream.receive_window;
    state->window_bytes = stream.window_bytes;
    state->unacknowledged_bytes = stream.unacknowledged_bytes;
    if (!unsent.size)
        return 1;

    /* Python sends the remainder, and reopens the window once the pipe has accepted it. */
    PyObject *arguments = Py_BuildValue("(y#l)", unsent.at, (Py_ssize_t)unsent.size, size);
    int failed = arguments == NULL || call_python(self, pipe, "forward", arguments) < 0;
    Py_XDECREF(arguments);
    return failed ? -1 : 1;
}

int
on_websocket_pipe_readable(FastPath *self, int fd, PyObject *pipe)
{
    PyObject *stream = GET(pipe, _stream, pipe);
    if ((PyObject *)Py_TYPE(stream) != request_stream_class)
        return 0;
    PyObject *connection = GET(request_stream, _connection, stream);
    Http2Session *session = session_of(connection);
    StreamState *state = AS(StreamState, stream);
    long sendable_bytes = Py_MIN(state->send_window, session->_send_window);
    /* Leave the read to Python if, for example, a window is closed, this stream has unsent bytes,
     * or the connection has many frames queued. */
    if (sendable_bytes <= 0 || GET(request_stream, _pipe, stream) != pipe ||
        GET(request_stream, is_writing, stream) != Py_False ||
        GET(stream, backlog, connection) != Py_None ||
        PyByteArray_GET_SIZE(session->_out) >= READ_BYTES || !supports_native_io(connection))
        return 0;

    ssize_t size = recv(fd, self->in, Py_MIN(sendable_bytes, READ_BYTES), 0);
    if (size == 0)
        return 0; /* Python's own read finds the end of the pipe again. */
    if (size < 0) {
        if (would_block(size))
            return 1;
        /* The kernel reports an error only once, so it cannot be left to Python's read. */
        return call_python(self, stream, "abort", NULL) < 0 ? -1 : 1;
    }

    SET(request_stream, progress_at, stream, self->now);
    SET(stream, progress_at, connection, self->now);
    state->send_window -= size;
    session->_send_window -= size;
    int failed = queue_message_frames(self, connection, (uint32_t)state->stream_id, (Span){"", 0},
                                      (Span){self->in, size}, 0) < 0;
    return failed ? -1 : 1;
}
