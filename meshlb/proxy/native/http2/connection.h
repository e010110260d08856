/* Reads the frames of an HTTP/2 client, and handles the common ones in C.
 *
 * A frame that C does not handle is passed to `proxy/http2/connection.py`, which first takes over
 * the exchanges that the frame affects. The client's connection is a Python `Http2Connection` or,
 * until Python is needed, only a C struct (`HttpClient`).
 */

#pragma once

#include "../in_flight.h"
#include "../clients/http_client.h"

/* Reads once from a client, and handles its frames. Returns 1, 0 if Python has to do the read, or
 * -1 with an exception set.
 */
int receive_frames(FastPath *self, int fd, PyObject *connection);

/* Gives `client` its new `session` after the TLS handshake, and sends the server's first frames
 * unless they can wait for the next read. Returns 0, or -1 with an exception set.
 */
int begin_http2(FastPath *self, HttpClient *client, Http2Session *session);

/* Works like `receive_frames`, for a client that is only a C struct. */
int receive_native_frames(FastPath *self, HttpClient *client);
