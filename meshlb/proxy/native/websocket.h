/* Forwards the 101 that accepts a WebSocket of HTTP/1.1, and lets Python begin the tunnel.
 *
 * This is the ordinary case of `Exchange.switch`. For the results of functions, see `exchange.h`.
 */

#pragma once

#include "flights.h"

/* Handles the response to a request for a WebSocket, `size` bytes in `in`. */
int switch_to_websocket(FastPath *self, Flight *flight, size_t size);

/* Handles an event of the `bare` connection of `flight`; -1 with an exception. */
int take_bare_event(FastPath *self, Flight *flight, uint32_t mask);
