/* Carries out the steps of a plan for a request. For the results, see `../exchange.h`. */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../span.h"

/* Reads `message`, a head with the start of its body, into `outgoing`; 0: for Python. */
int read_outgoing(FastPath *self, const Client *client, Span message, Outgoing *outgoing);

/* Forwards the request that `read_outgoing` has read.
 * If `outgoing` has no exchange after that, the caller has to send its answer. */
int forward_request(FastPath *self, const Client *client, Outgoing *outgoing);
