/* Reads the response of a backend, and ends the exchange with it.
 *
 * For the results of functions, see `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"

/* Returns the `Latest` of the backend if the exchange may come to its end here; else NULL. */
PyObject *counts_to_end(const Exchange *exchange);

/* Reads what has come of a response, `size` bytes in `in`; 0: for Python, or an exception. */
int read_piece(FastPath *self, Exchange *exchange, size_t size, Piece *piece);

/* Notes that the client has got `piece`, with a body of `body_bytes`. */
void note_piece(FastPath *self, Exchange *exchange, const Piece *piece, size_t body_bytes);

/* Counts an exchange that has ended, as `RequestCounts.add` does; -1 with an exception. */
int count_exchange(FastPath *self, const Exchange *exchange, PyObject *counts);

/* Ends an exchange whose response is complete: counts and logs it, and releases its backend's
 * connection. -1 with an exception. */
int end_exchange(FastPath *self, Exchange *exchange, PyObject *counts);
