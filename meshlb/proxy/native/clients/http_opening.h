/* Begins an `HttpClient`, leads it through its TLS handshake, and takes its events.
 *
 * See `TlsHandshake`, which gets each handshake that fails, stalls or is unusual.
 */

#pragma once

#include "http_client.h"

extern PyTypeObject HttpClient_Type;

/* Takes the new connection `fd` from the IP address `peer`. `address_pair`: see `HttpClient`.
 * Returns 1; 0 to leave it to Python; or -1 with an exception, once it has closed `fd`. */
int begin_http_client(FastPath *self, HttpOpening *opening, int fd, PyObject *peer,
                      PyObject *address_pair);
