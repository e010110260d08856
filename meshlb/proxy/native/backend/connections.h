/* Counts the requests that use a backend, and takes and returns its HTTP/1.1 connections.
 *
 * These are the simplest cases of `upstream/connections/reuse.py` and `upstream/queueing.py`. A
 * configured backend is one as the configuration names it. If its host name has several addresses,
 * each is a `Backend` of its own, but they share the count and the limit (`max_connections`) of the
 * configured one.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../http1_syntax.h"

/* Adds `delta` to the number of requests and tunnels that use `backend`. Returns 0, or -1 with an
 * exception set.
 */
int add_to_connection_count(PyObject *backend, int delta);

/* Counts that `backend` has accepted a connection; or, if `is_reused` is 1, that it has begun a
 * response on one that was kept alive. See `upstream/health/activity.py`.
 */
void count_activity(PyObject *backend, int is_reused);

/* Returns whether the limit of `configured_backend` allows another request now, and no request is
 * queued for it. The result is also 0 if an exception is set.
 */
int backend_has_capacity(FastPath *self, PyObject *configured_backend);

/* Ends a request's use of `backend`, whose response had the HTTP `status`, or 0 for none. This
 * lowers its count, and informs its queue and its passive health check. Returns 0, or -1 with an
 * exception set.
 */
int end_backend_use(FastPath *self, PyObject *backend, int status);

/* Works like `end_backend_use` without a status, while an exception is set. It keeps that
 * exception, and returns -1.
 */
int end_backend_use_after_error(FastPath *self, PyObject *backend);

/* Returns a new reference to an HTTP/1.1 connection to the backend of `session`. The connection
 * counts as in use, and may still be connecting. Returns NULL to leave the request to Python, or
 * with an exception set.
 *
 * `has_waited` says that the request was held, so the backend may have closed an idle connection
 * since the latest poll.
 */
PyObject *acquire_http1_upstream(FastPath *self, const Client *client, PyObject *session,
                                 const Request *request, int has_waited);

/* Keeps `upstream` for another request, or closes it, after its `response` is complete.
 * `connection` is the client's. Returns 0, or -1 with an exception set.
 */
int release_http1_upstream(FastPath *self, PyObject *connection, PyObject *upstream,
                           const Response *response);
