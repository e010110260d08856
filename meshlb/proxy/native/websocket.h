/* Forwards the 101 that accepts a WebSocket of HTTP/1.1, and lets Python begin the tunnel.
 *
 * This is the ordinary case of Python's `Exchange.on_upgrade`. For the results of functions, see
 * `exchange.h`.
 */

#pragma once

#include "in_flight.h"

/* Handles the response to a request for a WebSocket, `size` bytes in `in`. */
int switch_to_websocket(FastPath *self, Exchange *exchange, size_t size);

/* Handles an event of the `bare` connection of `exchange`; -1 with an exception. */
int take_bare_event(FastPath *self, Exchange *exchange, uint32_t mask);
