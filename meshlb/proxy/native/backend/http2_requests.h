/* Sends requests to backends that speak HTTP/2; see `upstream/connections/http2.py`.
 *
 * Python opens the connections, each a `SharedConnection`. An exchange takes a stream slot (an
 * `Http2Upstream`) on one of them, as it would in Python. While a connection has requests, it is
 * reserved for their client. After they have ended, its last slot represents it in the backend's
 * idle list. Rules 12 to 14 in `reuse.py` have the details.
 *
 * C keeps the state of its streams itself; Python's `Http2Session` only counts them.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../python_objects.h"
#include "../span.h"

/* Returns the `SharedConnection` on which `exchange` has its stream slot. */
static inline PyObject *
shared_connection_of(const Exchange *exchange)
{
    return GET(place, shared, exchange->upstream);
}

/* Returns a borrowed reference to the stream slot of the most recently used idle connection to
 * `backend`. Returns NULL if there is none, or if that connection speaks HTTP/1.1.
 */
PyObject *find_idle_slot(PyObject *backend);

/* Returns whether `backend` has HTTP/2 connections, reserved or idle, that a request might use. */
static inline int
has_http2_connections(PyObject *backend)
{
    return PyDict_GET_SIZE(GET(backend, reserved, backend)) || find_idle_slot(backend) != NULL;
}

/* Gives back the stream slot of an exchange whose `stream` has ended, as
 * `reuse._release_stream_slot` does. Returns 0, or -1 with an exception set.
 */
int release_stream_slot(FastPath *self, PyObject *backend, PyObject *slot, const Stream *stream);

/* Returns how many bytes of body content may be sent to the backend of `exchange` now. */
long sendable_upload_bytes(const Exchange *exchange);

/* Queues DATA frames for the latest `piece` of a request body, which has HTTP/1.1 framing. Returns
 * 1, or -1 with an exception set. It returns 0 if Python has to send the piece, as when it exceeds
 * the flow-control windows.
 */
int send_body_by_http2(FastPath *self, Exchange *exchange, Span piece);

/* Queues a request for the backend of `session`; it is sent after this batch of events. Returns 1,
 * or -1 with an exception set. It returns 0 to leave the request to Python, as when no connection
 * has a free stream slot.
 */
int send_by_http2(FastPath *self, const Client *client, PyObject *session,
                  OutgoingRequest *outgoing);
