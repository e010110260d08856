/* Reads the frames of a backend, and takes the ordinary ones; see `upstream/connections/http2.py`.
 *
 * The frames of a response become the text that `StreamChannel.recv` would return, which is then
 * read like that of any backend. Any other frame goes to Python, after the exchanges that it
 * concerns. For the results of functions, see `../exchange.h`.
 */

#pragma once

#include "../in_flight.h"

/* Reads from a backend. */
int receive_backend_frames(FastPath *self, int fd, PyObject *shared);
