/* Carries out the step COMPRESS. Python decides on each kind of response once, and its libraries
 * compress; see `filters/compression.py`. For the results of functions, see `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "heads.h"

/* Changes the fields of a response that is compressed for some clients, and sets `head->coding`. */
int plan_compression(FastPath *self, const Exchange *exchange, Head *head, PyObject *step);

/* Compresses a whole `body`, or else gives `exchange` a compressor; states the framing in `head`.
 */
int begin_compression(FastPath *self, Exchange *exchange, Head *head, Span *body);

/* Replaces the body of `piece` by what the exchange's compressor makes of it, with its framing. */
int compress_piece(FastPath *self, Exchange *exchange, Piece *piece);
