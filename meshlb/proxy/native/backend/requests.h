/* Sends a request to its backend, at once or after a wait.
 *
 * An exchange (a request and its response) holds a copy of its request while it waits in the queue
 * of a full backend, or for a new connection to open. If a wait fails, Python takes the exchange
 * over.
 *
 * Unless they say otherwise, the functions return 1 if they have done their work, 0 if Python has
 * to do it, or -1 with an exception set.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../span.h"

/* Handles an event of a backend connection that has yet to accept the request of `exchange`. If it
 * still accepts nothing, Python takes over, and finds the cause. Returns 1, or -1 with an exception
 * set.
 */
int on_upstream_writable(FastPath *self, Exchange *exchange, uint32_t mask);

/* Returns the exchange whose `QueuedRequest` is `queue_entry`, or NULL if there is none. */
Exchange *find_queued_exchange(FastPath *self, PyObject *queue_entry);

/* Sends the held request of `exchange`, now that its backend has capacity for it. */
int send_waiting_request(FastPath *self, Exchange *exchange);

/* Sends a request to the backend of `session`, its routing decision, or queues it if that backend
 * is full.
 */
int send_to_backend(FastPath *self, const Client *client, PyObject *session,
                    OutgoingRequest *outgoing);

/* Sends a piece of the request body to the backend. If the backend does not accept all of it, the
 * exchange stalls (reads no more until that is sent), or Python takes it over. Returns 0, or -1
 * with an exception set.
 */
int forward_request_body(FastPath *self, Exchange *exchange, Span piece);

/* Starts an exchange that holds its request until `send_waiting_request` is called. Returns it, or
 * NULL if memory runs out.
 */
Exchange *hold_request(FastPath *self, const Client *client, PyObject *session,
                       OutgoingRequest *outgoing);
