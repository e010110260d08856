/* Sends requests to backends that speak HTTP/2; see `upstream/connections/http2.py`.
 *
 * An exchange has a place on a `SharedConnection`, as one in Python has, by the rules 12 to 14
 * of `reuse.py`. The session of that connection only counts its stream. Python opens the
 * connections. For the results of functions, see `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../python_objects.h"
#include "../span.h"

static inline PyObject *
shared_of(const Exchange *exchange)
{
    return GET(place, shared, exchange->upstream);
}

/* Returns the idle place of `backend` that was used last; NULL if it has none. */
PyObject *find_idle_place(PyObject *backend);

/* Returns whether `backend` has connections of HTTP/2 that a request might use. */
static inline int
has_http2_connections(PyObject *backend)
{
    return PyDict_GET_SIZE(GET(backend, reserved, backend)) || find_idle_place(backend) != NULL;
}

/* Does as `reuse._release_place` for the `place` of an exchange whose `stream` has ended; -1 with
 * an exception. */
int release_place(FastPath *self, PyObject *backend, PyObject *place, const Stream *stream);

/* Returns how much content the backend of `exchange` would accept now. */
long upload_room(const Exchange *exchange);

/* Adds the frames for the latest `piece` of a request's body, which is text of HTTP/1.1. If the
 * windows have no room for all of it, Python has to send it. */
int send_body_by_http2(FastPath *self, Exchange *exchange, Span piece);

/* Sends a request to the backend of `session` after this batch, if a connection has room for it. */
int send_by_http2(FastPath *self, const Client *client, PyObject *session, Outgoing *outgoing);
