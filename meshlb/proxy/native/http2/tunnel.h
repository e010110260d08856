/* Copies the messages of a WebSocket between its HTTP/2 stream and the pipe to its tunnel.
 *
 * These are the ordinary cases of `proxy.http2.websocket_stream.StreamPipe`. For the results, see
 * `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../span.h"
#include "syntax.h"

/* Returns the stream with this number if it is a WebSocket; else NULL. */
PyObject *find_websocket(Http2Session *session, uint32_t stream_id);

/* Sends the content of a DATA `frame` into the pipe of its WebSocket, and takes it off
 * `*frames`. */
int take_message(FastPath *self, const Client *client, const Frame *frame, Span *frames);

/* Reads from the pipe of a WebSocket as much as the client's windows allow, and sends that on. */
int read_pipe(FastPath *self, int fd, PyObject *pipe);
