/* Takes a place at a backend and a connection to it, and gives them back; see `upstream/`.
 *
 * For the results of functions, see `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "../http1_syntax.h"

/* Changes how many exchanges use a backend; -1 with an exception. */
int count_use(PyObject *backend, int by);

/* Returns whether `configured_backend` has room for a request now; 0 also with an exception. */
int has_room(FastPath *self, PyObject *configured_backend);

/* Leaves a backend whose response had `status`; -1 with an exception. Python judges the backend's
 * health and wakes the requests that wait, so it is called if there is such work. */
int leave_backend(FastPath *self, PyObject *backend, int status);

/* Leaves `backend` although an exception is set, and keeps that exception; returns -1. */
int leave_backend_after_error(FastPath *self, PyObject *backend);

/* Returns a new reference to a connection of HTTP/1.1 to the backend of `session`, which counts as
 * in use and may still be connecting; NULL: for Python, or an exception. For `has_waited`, see
 * `reuse.take_idle`. */
PyObject *take_connection(FastPath *self, const Client *client, PyObject *session,
                          const Request *request, int has_waited);

/* Keeps `upstream` for another request after a complete `response` to the client of `connection`,
 * or closes it; -1 with an exception. */
int release(FastPath *self, PyObject *connection, PyObject *upstream, const Response *response);
