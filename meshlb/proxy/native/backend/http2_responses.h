/* Reads the frames of an HTTP/2 backend, and handles the common ones in C.
 *
 * The frames of a response are rewritten as HTTP/1.1, as `StreamChannel.recv` does in
 * `upstream/connections/http2.py`. That text is then parsed like the response of any other backend.
 * A frame that C does not handle is passed to Python, which first takes over the exchanges that the
 * frame affects.
 */

#pragma once

#include "../in_flight.h"

/* Reads once from a backend connection, and handles its frames. Returns 1, 0 if Python has to do
 * the read, or -1 with an exception set.
 */
int receive_backend_frames(FastPath *self, int fd, PyObject *shared_connection);
