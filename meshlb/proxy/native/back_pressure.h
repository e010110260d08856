/* Lets a flight wait for a client or a backend that takes its bytes slowly.
 *
 * A stalled flight keeps the rest of one read, and does not read on. Meanwhile its sockets are
 * watched for other events than their `ReactorStream` has asked for, which `end_stall` undoes.
 * For the results of functions, see `exchange.h`.
 */

#pragma once

#include "flights.h"

/* Keeps `unsent` for the backend of `flight`, or for its client once the response has begun; or
 * lets Python continue with it. -1 with an exception. */
int stall(FastPath *self, Flight *flight, Span unsent);

/* Handles an event of one of the sockets of a stalled flight. */
int take_stalled_event(FastPath *self, Flight *flight, int fd, uint32_t mask);
