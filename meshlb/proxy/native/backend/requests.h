/* Sends a request to its backend, at once or after a wait.
 *
 * An exchange holds its request while it waits for room at the backend, and while a new connection
 * is being opened. Python continues with any wait that does not end well. For the results of
 * functions, see `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../span.h"

/* Handles an event of a connection that has yet to take the request of `exchange`. If it still
 * takes nothing, Python finds out itself why. */
int take_writable(FastPath *self, Exchange *exchange, uint32_t mask);

/* Returns the exchange that waits with `queue_entry`; NULL if there is none. */
Exchange *find_queued(FastPath *self, PyObject *queue_entry);

/* Sends the request of `exchange`, for which its backend has room now. */
int send_waiting_request(FastPath *self, Exchange *exchange);

/* Sends a request to the backend of `session`, or lets it wait for that backend. */
int send_to_backend(FastPath *self, const Client *client, PyObject *session, Outgoing *outgoing);

/* Sends the backend a piece of the request's body; Python continues unless all is taken. -1 with an
 * exception. */
int forward_body(FastPath *self, Exchange *exchange, Span piece);

/* Begins an exchange that keeps its request until `send_waiting_request`; NULL: there is no memory.
 */
Exchange *hold_request(FastPath *self, const Client *client, PyObject *session, Outgoing *outgoing);
