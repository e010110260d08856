/* Opens the backend's connection for a WebSocket whose client is a struct, without an `Upstream`.
 *
 * The client's struct gets its events. If anything but a 101 follows, `make_upstream` makes the
 * object, and the exchange goes on like any other. For the results of functions, see `exchange.h`.
 */

#pragma once

#include "../exchange.h"

/* Connects to the backend of `session`, and sends it the request as soon as possible. */
int open_bare_connection(FastPath *self, const Client *client, PyObject *session,
                         Outgoing *outgoing);

/* Sends the request of `exchange`, whose backend has accepted the connection. */
int send_by_bare_connection(FastPath *self, Exchange *exchange);
