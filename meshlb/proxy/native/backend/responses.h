/* Parses a backend's response piece by piece, and counts and ends the exchange when it is complete.
 *
 * A piece is the part of the response that one read has brought. `counts` is the backend's
 * `PendingCounts`: the Python object in which its recent requests are collected before they are
 * added to the metrics.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"

/* Returns a borrowed reference to the backend's `PendingCounts` if C may finish `exchange`. Returns
 * NULL if Python has to finish it, or with an exception set.
 */
PyObject *counts_if_c_may_finish(const Exchange *exchange);

/* Parses the next `size` bytes of the response, which are in `self->in`, into `*piece`. A `size` of
 * 0 means that the backend has closed. Returns 1, or 0 if C cannot forward the bytes now; then an
 * exception may be set.
 */
int parse_response_piece(FastPath *self, Exchange *exchange, size_t size, ResponsePiece *piece);

/* Records that `piece`, with `body_bytes` bytes of body, has been passed on to the client. */
void record_forwarded_piece(FastPath *self, Exchange *exchange, const ResponsePiece *piece,
                            size_t body_bytes);

/* Counts the duration and the sizes of a finished exchange, as `RequestCounts.add` does. Returns 0,
 * or -1 with an exception set.
 */
int count_exchange(FastPath *self, const Exchange *exchange, PyObject *counts);

/* Ends an exchange whose response is complete: counts and logs it, and releases its backend
 * connection. Returns 0, or -1 with an exception set.
 */
int end_exchange(FastPath *self, Exchange *exchange, PyObject *counts);
