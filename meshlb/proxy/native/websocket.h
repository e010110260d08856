/* Forwards the 101 response that accepts a WebSocket over HTTP/1.1, and starts the tunnel.
 *
 * This is the common case of Python's `Exchange.on_upgrade`, in C.
 */

#pragma once

#include "in_flight.h"

/* Handles the backend's response to a WebSocket request, which is `size` bytes in `self->in`.
 * Returns 1 if the tunnel has started, 0 if nothing has been forwarded and Python has to handle the
 * response, or -1 with an exception set.
 */
int switch_to_websocket(FastPath *self, Exchange *exchange, size_t size);

/* Handles an event of the backend socket of `exchange` that has no Python object (its
 * `BareConnection`). Returns 0, or -1 with an exception set.
 */
int on_bare_connection_event(FastPath *self, Exchange *exchange, uint32_t mask);
