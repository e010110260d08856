/* Does the flow control of an HTTP/2 connection to a client or a backend, and queues its frames.
 *
 * These are the common cases of `core/protocols/http2/session.py`. They work directly on the fields
 * of Python's `Http2Session`, so that C and Python can take turns on one connection. Queued frames
 * are sent together after the current batch of epoll events.
 */

#pragma once

#include "../in_flight.h"
#include "../clients/http_client.h"
#include "../python_objects.h"
#include "../span.h"
#include "syntax.h"

/* Returns the HTTP/2 state of a client's connection, or of a backend's `SharedConnection`. */
static inline Http2Session *
session_of(PyObject *connection)
{
    const HttpClient *client = native_client_of(&connection);
    if (client != NULL)
        return client->session;
    return AS(Http2Session, (PyObject *)Py_TYPE(connection) == http2_class
                                ? GET(http2, session, connection)
                                : GET(shared, session, connection));
}

/* Returns whether streams that Python serves are waiting to send on a client's connection. */
static inline int
has_python_writers(PyObject *connection)
{
    return native_client_of(&connection) == NULL &&
           PyDict_GET_SIZE(session_of(connection)->streams) &&
           PyList_GET_SIZE(GET(http2, _writers, connection));
}

/* Returns the HPACK decoder for the peer's header blocks. */
static inline Decoder *
decoder_of(const Http2Session *session)
{
    return AS(Decoder, session->_decoder);
}

/* Sends the queued frames now. Returns 0, or -1 with an exception set. */
int flush_frames(FastPath *self, PyObject *connection);

/* Begins an outgoing header block. The first one on a connection has to announce that this side
 * uses no dynamic HPACK table.
 */
void begin_header_block(const Http2Session *session, Writer *to);

/* Returns the block that `begin_header_block` has begun, which must not have overflowed. The caller
 * has to send it, because the announcement is not repeated.
 */
Span end_header_block(Http2Session *session, const Writer *block);

/* Queues a HEADERS frame for `block` unless that is empty, and DATA frames for `content`. If
 * `ends_stream` is set, the last frame has END_STREAM. The caller charges the send windows. Returns
 * 0, or -1 with an exception set.
 */
int queue_message_frames(FastPath *self, PyObject *connection, uint32_t stream_id, Span block,
                         Span content, int ends_stream);

/* Subtracts `size` received bytes from the receive windows of `stream` and of its connection. */
void charge_receive_windows(PyObject *connection, Stream *stream, long size);

/* Queues a WINDOW_UPDATE for `stream` once half of its receive window is consumed. Returns 0, or -1
 * with an exception set.
 */
int reopen_stream_window(FastPath *self, PyObject *connection, Stream *stream);

/* Returns `size` consumed bytes to the connection's receive window, as
 * `Http2Session._replenish_connection_window` does; small amounts are collected for one
 * WINDOW_UPDATE. Returns 0, or -1 with an exception set.
 */
int replenish_connection_window(FastPath *self, PyObject *connection, long size);

/* Records that `size` received bytes of `stream` are consumed, so that the peer may send more, as
 * `Http2Session.acknowledge` does. If the peer has ended the stream, only the connection's window
 * is reopened. Returns 0, or -1 with an exception set.
 */
int acknowledge_data(FastPath *self, PyObject *connection, Stream *stream, long size,
                     int has_received_end);

/* Returns the initial flow-control state of a new stream. This does not change `session`. */
Stream initial_stream_state(Http2Session *session, uint32_t id);

/* Returns how many bytes the receive windows allow the peer to send on `stream` now. */
static inline long
receivable_bytes(Http2Session *session, const Stream *stream)
{
    return Py_MIN(stream->receive_window, session->_receive_window);
}

/* Consecutive DATA frames of one stream, rewritten as a piece of an HTTP/1.1 body. */
typedef struct {
    Span http1_bytes;   /* The content, with the framing of chunks if those were asked for. */
    long content_bytes; /* The size without that framing, which is what flow control counts. */
    int ends_stream;    /* The last frame has END_STREAM. */
} BodyPiece;

/* Where `gather_body` writes, and how much content it may take. */
typedef struct {
    Writer *to;
    long content_bytes_max;
    int is_chunked; /* Each frame becomes a chunk. */
} BodyTarget;

/* Consumes the DATA frames of one stream at the start of `*frames`, as far as they fit into
 * `target`, and returns their content.
 */
BodyPiece gather_body(Span *frames, uint32_t stream_id, BodyTarget target);

/* Returns whether `frame` is a valid PING that has to be acknowledged. gRPC clients and servers
 * send one with most calls, to measure the network path.
 */
int is_ping_request(const Frame *frame);

/* Queues the ACK for `frame` if it needs one. Returns 1, or -1 with an exception set. */
int acknowledge_frame(FastPath *self, PyObject *connection, const Frame *frame);

/* Passes the bytes from `*begin` to `end` to the connection's Python object, and advances `*begin`
 * to `end`. Returns 0, or -1 with an exception set.
 */
int pass_frames_to_python(FastPath *self, PyObject *connection, const char **begin,
                          const char *end);

/* Reads from `connection` into the last READ_BYTES of `buffer`, and copies any incomplete frame
 * from the previous read in front of them. Call `may_read_frames` first.
 *
 * The result is that of recv(2). If it is positive, `*bytes` covers the old and the new bytes.
 */
ssize_t read_frames(FastPath *self, PyObject *connection, Buffer buffer, Span *bytes);

/* Returns whether the incomplete frame that `session` holds is small enough for `read_frames`. */
static inline int
may_read_frames(Http2Session *session)
{
    return PyBytes_GET_SIZE(session->_partial_frame) <= FRAME_HEAD_BYTES + FRAME_BYTES_MAX;
}

/* Keeps an incomplete frame for the next read. Returns 0, or -1 with an exception set. */
int keep_incomplete_frame(Http2Session *session, Span incomplete);
