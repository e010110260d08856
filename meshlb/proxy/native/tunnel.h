/* Copies the bytes of a tunnel that are not spliced, such as those of a WebSocket over TLS.
 *
 * This is the ordinary case of `TunnelEnd._relay_read`. For the result, see `exchange.h`.
 */

#pragma once

#include "in_flight.h"

/* Reads from a `TunnelEnd`, and sends the bytes to its peer. */
int relay_read(FastPath *self, PyObject *end);
