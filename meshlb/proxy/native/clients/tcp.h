/* Connects a client to its backend, and starts their tunnel; see `listeners/tcp_plan.py`.
 *
 * The client is not read before that. So if the attempt fails or takes long, Python can begin again
 * with nothing lost.
 */

#pragma once

#include "clients.h"

/* Does as `begin_connecting`; returns -1 if Python has to. */
int connect_by_plan(FastPath *self, TunnelPlan *plan);

/* Begins a connection of a TCP listener; see `begin_connection`. */
int begin_tcp(FastPath *self, PyObject *plan, int fd, PyObject *peer);

/* `FastPath.connect`; see `net/reactor.py`. */
PyObject *FastPath_connect(FastPath *self, PyObject *args);
