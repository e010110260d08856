/* The windows of an `Http2Session`, of a client or a backend, and the frames that wait to be sent.
 *
 * This does the ordinary cases of `core/protocols/http2/session.py`, on its struct.
 */

#pragma once

#include "../in_flight.h"
#include "../clients/http_client.h"
#include "../python_objects.h"
#include "../span.h"
#include "syntax.h"

/* Returns the session of a client's connection, or of a backend's `SharedConnection`. */
static inline Http2Session *
session_of(PyObject *connection)
{
    const HttpClient *client = struct_in(&connection);
    if (client != NULL)
        return client->session;
    return AS(Http2Session, (PyObject *)Py_TYPE(connection) == http2_class
                                ? GET(http2, session, connection)
                                : GET(shared, session, connection));
}

/* Returns whether streams in Python wait to send on a client's connection. */
static inline int
has_python_writers(PyObject *connection)
{
    return struct_in(&connection) == NULL && PyDict_GET_SIZE(session_of(connection)->streams) &&
           PyList_GET_SIZE(GET(http2, _writers, connection));
}

static inline Decoder *
decoder_of(const Http2Session *session)
{
    return AS(Decoder, session->_decoder);
}

/* Sends the frames that wait for the peer; -1 with an exception. */
int send_frames(FastPath *self, PyObject *connection);

/* Writes what has to precede the fields of the next header block. */
void begin_block(const Http2Session *session, Writer *to);

/* Returns the block that `begin_block` has begun. It has not overflowed, and has to be sent. */
Span end_block(Http2Session *session, const Writer *block);

/* Adds the frames for a header `block`, which may be empty, and for `content`; -1 with an
 * exception. */
int add_message_frames(FastPath *self, PyObject *connection, uint32_t id, Span block, Span content,
                       int is_last);

/* Takes `size` bytes that have arrived off the windows. */
void use_receive_windows(PyObject *connection, Stream *stream, long size);

/* Returns the used bytes of `stream` to the peer, once they are many; -1 with an exception. */
int reopen_stream_window(FastPath *self, PyObject *connection, Stream *stream);

/* Does as `Http2Session._give_back`; -1 with an exception. */
int give_back(FastPath *self, PyObject *connection, long size);

/* Does as `Http2Session.acknowledge`; -1 with an exception. */
int acknowledge(FastPath *self, PyObject *connection, Stream *stream, long size, int has_ended);

/* Returns a stream that `session` begins now. */
Stream open_stream(Http2Session *session, uint32_t id);

/* Returns how many bytes the peer may send on `stream` now. */
static inline long
receive_room(Http2Session *session, const Stream *stream)
{
    return Py_MIN(stream->receive_window, session->_receive_window);
}

/* Consecutive DATA frames of one stream, as a piece of a body of HTTP/1.1. */
typedef struct {
    Span text;
    long content_bytes;
    int is_last;
} BodyPiece;

/* Where `gather_body` writes, and how much it may take. */
typedef struct {
    Writer *to;
    long content_bytes_max;
    int is_chunked; /* Each frame becomes a chunk. */
} BodyRoom;

/* Takes the DATA frames of a stream that `*frames` begins with, as far as they fit into `room`. */
BodyPiece gather_body(Span *frames, uint32_t stream_id, BodyRoom room);

/* Returns whether `frame` is a valid PING that awaits an answer. gRPC clients and servers send one
 * with most calls, to measure the line. */
int is_ping(const Frame *frame);

/* Adds the frame that acknowledges `frame`, if it awaits one; 1, or -1 with an exception. */
int acknowledge_frame(FastPath *self, PyObject *connection, const Frame *frame);

/* Passes the bytes from `*begin` to `end` to Python, and moves `*begin` there; -1 with an
 * exception. */
int pass_frames(FastPath *self, PyObject *connection, const char **begin, const char *end);

/* Reads from `connection` into the last READ_BYTES of `buffer`, and puts the start of a frame
 * that an earlier read has brought before them. Call `may_read_frames` first. Returns as recv(2)
 * does; if that is positive, `*bytes` has both. */
ssize_t read_frames(FastPath *self, PyObject *connection, Buffer buffer, Span *bytes);

/* Returns whether `read_frames` has room for the incomplete frame that `session` holds. */
static inline int
may_read_frames(Http2Session *session)
{
    return PyBytes_GET_SIZE(session->_begun) <= FRAME_HEAD_BYTES + FRAME_BYTES_MAX;
}

/* Keeps `rest`, an incomplete frame, for the next read; -1 with an exception. */
int keep_incomplete(Http2Session *session, Span rest);
