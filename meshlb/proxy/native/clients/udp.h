/* The UDP flows that the C code owns; see `listeners/udp_plan.py`.
 *
 * Such a flow has its backend and no waiting datagram. Python gets it when the backend fails or
 * stops taking it, and gives it back afterwards.
 */

#pragma once

#include "clients.h"

/* Handles an event of the listening socket of a `UdpPlan`. For the result, see `exchange.h`. */
int receive_datagrams(FastPath *self, PyObject *plan);

/* `FastPath.own_flow` and `FastPath.route_of`; see `net/reactor.py`. */
PyObject *FastPath_own_flow(FastPath *self, PyObject *args);
PyObject *FastPath_route_of(FastPath *self, PyObject *client);
