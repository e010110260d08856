/* Serves UDP flows without Python objects; see `listeners/udp_plan.py`. A flow is the datagrams
 * between one client address and its backend.
 *
 * C serves a flow while it has a backend and no datagram has to wait. Python takes the flow over
 * when the backend fails or no longer accepts it, and gives it back afterwards.
 */

#pragma once

#include "clients.h"

/* Reads and forwards datagrams from the listening socket of `plan`, a `UdpPlan`. Returns 1, or -1
 * with an exception set.
 */
int receive_datagrams(FastPath *self, PyObject *plan);

/* The methods `own_flow`, which takes over a flow from Python, and `route_of`, which returns a
 * flow's backend and routing decision. `net/reactor.py` documents them.
 */
PyObject *FastPath_own_flow(FastPath *self, PyObject *args);
PyObject *FastPath_route_of(FastPath *self, PyObject *client);
