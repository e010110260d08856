/* Opens backend connections for WebSockets without creating Python objects.
 *
 * Such a bare connection is only a socket, with no Python `Upstream` around it. It is used if the
 * client is a C struct (`HttpClient`) too; that struct receives the socket's events. If the backend
 * does not respond with 101, `wrap_bare_connection` creates the `Upstream`, and the exchange
 * continues like any other.
 *
 * The functions return 1 if they have done their work, 0 if Python has to do it, or -1 with an
 * exception set.
 */

#pragma once

#include "../exchange.h"

/* Connects to the backend of `session`, and sends the request as soon as the socket accepts it. */
int open_bare_connection(FastPath *self, const Client *client, PyObject *session,
                         OutgoingRequest *outgoing);

/* Sends the held request of `exchange`, now that its backend has accepted the connection. */
int send_by_bare_connection(FastPath *self, Exchange *exchange);
