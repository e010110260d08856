/* Routes a request, and carries out its route's plan: the steps that Python has compiled the route
 * into, such as checking a limit, changing a field, and sending the request to its backend.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../span.h"

/* Parses `message`, a request head and perhaps the start of its body, into `outgoing`. Returns 1,
 * or 0 to leave the request to Python.
 */
int parse_outgoing_request(FastPath *self, const Client *client, Span message,
                           OutgoingRequest *outgoing);

/* Forwards the request that `parse_outgoing_request` has parsed. Returns 1, 0 to leave the request
 * to Python, or -1 with an exception set.
 *
 * If the result is 1 and `outgoing` has no exchange, this node responds itself, and the caller has
 * to send the response in `outgoing->unsent`.
 */
int forward_request(FastPath *self, const Client *client, OutgoingRequest *outgoing);
