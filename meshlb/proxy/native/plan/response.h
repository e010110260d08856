/* Carries out the steps of a plan for a response, and logs the exchange.
 *
 * For the results of functions, see `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../flights.h"
#include "heads.h"

/* Carries out `steps` on the `head` of the response of `flight`. */
int take_response_steps(FastPath *self, Flight *flight, Head *head, PyObject *steps);

/* Reads the first piece of a response, which has its head; 0: for Python, or an exception, or it
 * waits for `flight->claim`. */
int read_first_piece(FastPath *self, Flight *flight, size_t size, Piece *piece);
