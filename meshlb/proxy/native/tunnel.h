/* Copies the bytes of a Python tunnel that the kernel does not splice, such as those of a WebSocket
 * over TLS.
 *
 * This is the common case of `TunnelEnd._relay_read`, in C.
 */

#pragma once

#include "in_flight.h"

/* Reads once from `end`, a `TunnelEnd`, and sends the bytes to the other end. Returns 1 if that is
 * done, 0 if Python has to read instead, or -1 with an exception set.
 */
int relay_read(FastPath *self, PyObject *end);
