/* Reads the frames of a client, and takes the ordinary ones; see `proxy/http2/connection.py`.
 *
 * Any other frame goes to Python, after the exchanges that it concerns. For the results of
 * functions, see `../exchange.h`.
 */

#pragma once

#include "../in_flight.h"
#include "../clients/http_client.h"

/* Reads from a client. */
int receive_frames(FastPath *self, int fd, PyObject *connection);

/* Gives a struct its new `session` after the TLS handshake; 0, or -1 with an exception. */
int begin_http2(FastPath *self, HttpClient *client, Http2Session *session);

/* Does as `receive_frames` for such a struct. */
int receive_native_frames(FastPath *self, HttpClient *client);
