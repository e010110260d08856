/* Parses the head of a backend's response, and carries out the steps of its route's plan on it. */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "heads.h"

/* Carries out `steps` on `head`, the head of the response of `exchange`. Returns 1, 0 to leave the
 * response to Python, or -1 with an exception set.
 */
int run_response_steps(FastPath *self, Exchange *exchange, EditedHead *head, PyObject *steps);

/* Parses the first `size` bytes of a response in `self->in`, and fills `piece` with the head for
 * the client and the start of the body.
 *
 * Returns 1, or 0 if nothing can be forwarded. In that case an exception may be set, or the
 * response may be waiting for the cluster in `exchange->claim`; otherwise Python has to take the
 * response.
 */
int read_first_piece(FastPath *self, Exchange *exchange, size_t size, ResponsePiece *piece);
