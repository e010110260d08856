/* Connects a TCP client to its backend, and starts their tunnel; see `listeners/tcp_plan.py`.
 *
 * C reads nothing from the client before the backend is connected. So if the attempt fails or takes
 * long, Python can start again, and no bytes are lost.
 */

#pragma once

#include "clients.h"

/* Starts a non-blocking connect to the backend of `plan`, like Python's `begin_connecting`. Returns
 * the socket, or -1, without an exception, if Python has to connect instead.
 */
int connect_by_plan(FastPath *self, TunnelPlan *plan);

/* Starts to serve the new connection `fd` from the IP address `peer`; `plan` is its listener's
 * `TcpPlan`. Returns 1; 0 to leave the connection to Python; or -1 with an exception set, after
 * closing `fd`.
 */
int begin_tcp(FastPath *self, PyObject *plan, int fd, PyObject *peer);

/* The method `FastPath.connect`, for a client that began in Python; see `net/reactor.py`. */
PyObject *FastPath_connect(FastPath *self, PyObject *args);
