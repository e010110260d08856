/* The client's side of an exchange of HTTP/2; see `proxy/http2/stream.py`.
 *
 * An exchange is a stream that the session only counts. For the results of functions, see
 * `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../span.h"
#include "syntax.h"

/* Forwards the request that a HEADERS frame begins, and takes its DATA off `*later_frames`. */
int take_headers(FastPath *self, const Client *client, const Frame *frame, Span *later_frames);

/* Forwards the DATA frames of `exchange` that `*frames` begins with, and takes them off. */
int take_data(FastPath *self, Exchange *exchange, Span *frames);

/* Sends `piece` of a response to the client, after this batch unless there is much to send. */
int deliver_by_http2(FastPath *self, Exchange *exchange, const Piece *piece);

/* Continues the stalled exchanges of the client at `fd`, whose windows or socket may have room now;
 * -1 with an exception. */
int continue_stalled_streams(FastPath *self, int fd);
