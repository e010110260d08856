/* Carries out the steps of a plan for a response, and logs the exchange.
 *
 * For the results of functions, see `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "heads.h"

/* Carries out `steps` on the `head` of the response of `exchange`. */
int take_response_steps(FastPath *self, Exchange *exchange, Head *head, PyObject *steps);

/* Reads the first piece of a response, which has its head; 0: for Python, or an exception, or it
 * waits for `exchange->claim`. */
int read_first_piece(FastPath *self, Exchange *exchange, size_t size, Piece *piece);
