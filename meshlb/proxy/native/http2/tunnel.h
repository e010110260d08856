/* Relays the bytes of a WebSocket that a client has opened on an HTTP/2 stream (RFC 8441).
 *
 * A tunnel needs a socket of its own, so a loopback connection, the pipe, links it to the stream.
 * These functions copy between the stream and the pipe, in the common cases of
 * `proxy.http2.websocket_stream.StreamPipe`. Those that return an int return 1 if they have done
 * their work, 0 if Python has to do it, or -1 with an exception set.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../span.h"
#include "syntax.h"

/* Returns a borrowed reference to the `Http2Stream` with this id if it is a WebSocket, or NULL. */
PyObject *find_websocket(Http2Session *session, uint32_t stream_id);

/* Writes the payload of a DATA `frame` to the pipe of its WebSocket, and removes the frame from the
 * start of `*frames`.
 */
int on_websocket_data_frame(FastPath *self, const Client *client, const Frame *frame, Span *frames);

/* Reads as much from the pipe of a WebSocket as the client's flow-control windows allow, and queues
 * it as DATA frames.
 */
int on_websocket_pipe_readable(FastPath *self, int fd, PyObject *pipe);
