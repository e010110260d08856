/* Compresses responses, for the step COMPRESS. Python decides once for each kind of response, and
 * its libraries do the compressing; see `filters/compression.py`.
 *
 * The functions return 1, 0 to leave the response to Python, or -1 with an exception set.
 */

#pragma once

#include "../exchange.h"
#include "heads.h"

/* Decides whether and how to compress a response. If it is compressible, this sets `head->coding`,
 * and adjusts fields such as Vary, Content-Encoding and ETag.
 */
int choose_compression(FastPath *self, const Exchange *exchange, EditedHead *head, PyObject *step);

/* Compresses `*body` if it is complete, and states its new length in `head`. Otherwise this gives
 * `exchange` a compressor for `compress_piece`.
 */
int begin_compression(FastPath *self, Exchange *exchange, EditedHead *head, Span *body);

/* Replaces the body of `piece` by its compressed form, framed for the client. */
int compress_piece(FastPath *self, Exchange *exchange, ResponsePiece *piece);
