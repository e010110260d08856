/* Creates an `HttpClient` for a new connection, runs its TLS handshake, and dispatches its events.
 *
 * Python's `TlsHandshake` takes over each handshake that fails, stalls or is unusual.
 */

#pragma once

#include "http_client.h"

extern PyTypeObject HttpClient_Type;

/* Starts to serve the new connection `fd` from the IP address `peer`. `address_pair` has the
 * addresses in its PROXY header, or is None.
 *
 * Returns 1; 0 to leave the connection to Python; or -1 with an exception set, after closing `fd`.
 */
int begin_http_client(FastPath *self, HttpOpening *opening, int fd, PyObject *peer,
                      PyObject *address_pair);
