/* Reads requests from the streams of an HTTP/2 client, and sends it their responses.
 *
 * This is the C counterpart of `proxy/http2/stream.py`. The `Exchange` has the state of its stream;
 * Python's `Http2Session` only counts it, in `lent_streams`. Unless they say otherwise, the
 * functions return 1 if they have done their work, 0 if Python has to do it, or -1 with an
 * exception set.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../span.h"
#include "syntax.h"

/* Forwards the request that a HEADERS `frame` begins. DATA frames of that request at the start of
 * `*later_frames` are forwarded with it, and removed from there.
 */
int on_headers_frame(FastPath *self, const Client *client, const Frame *frame, Span *later_frames);

/* Forwards the DATA frames of `exchange` at the start of `*frames`, and removes them from there. */
int on_data_frames(FastPath *self, Exchange *exchange, Span *frames);

/* Queues the frames for `piece` of a response. They are sent after this batch of events, or at once
 * if many bytes are queued.
 */
int deliver_by_http2(FastPath *self, Exchange *exchange, const ResponsePiece *piece);

/* Continues the stalled responses of the client at `fd`, whose flow-control windows or socket may
 * accept more now. Returns 0, or -1 with an exception set.
 */
int continue_stalled_streams(FastPath *self, int fd);
