/* Lets an exchange wait for a client or a backend that takes its bytes slowly.
 *
 * A stalled exchange keeps the rest of one read, and does not read on. Meanwhile its sockets are
 * watched for other events than their `ReactorStream` has asked for, which `end_stall` undoes.
 * For the results of functions, see `exchange.h`.
 */

#pragma once

#include "in_flight.h"

/* Keeps `unsent` for the backend of `exchange`, or for its client once the response has begun; or
 * lets Python continue with it. -1 with an exception. */
int stall(FastPath *self, Exchange *exchange, Span unsent);

/* Handles an event of one of the sockets of a stalled exchange. */
int take_stalled_event(FastPath *self, Exchange *exchange, int fd, uint32_t mask);
