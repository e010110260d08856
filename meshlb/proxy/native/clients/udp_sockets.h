/* Opens and reuses the sockets from UDP flows to their backends.
 *
 * The socket of a flow that has timed out is kept as a spare for the next flow, which saves
 * creating, registering and closing one. It gives up its port at once, so the next flow gets a
 * random port like any other; see `listeners/udp_ports.py`.
 *
 * Unless they say otherwise, functions that return an int return 0, or -1 with an exception set.
 */

#pragma once

#include "clients.h"

/* Keeps the registered socket `fd` in the set `spares` for `SPARE_SOCKET_S`, or else closes it. */
int keep_as_spare(FastPath *self, PyObject *spares, int fd);

/* Returns the local port of the socket `fd`, or 0 if it has none. */
int local_port(int fd);

/* Returns how many datagrams the kernel has dropped at the socket `fd` so far; 0 if unknown. Python
 * has the same function in `net/sockets/udp.py`.
 */
uint32_t dropped_by_kernel(int fd);

/* Unregisters and closes the socket `fd`; does nothing if `fd` is -1. */
int unwatch_and_close(FastPath *self, int fd);

/* Connects a spare socket, or else a new one, to the packed `address`, and makes `flow` its event
 * handler. `*fd` gets the socket, or -1 if the kernel refuses; that sets no exception. Python's
 * version is `open_udp`.
 */
int open_flow_socket(FastPath *self, PyObject *spares, PyObject *address, Native *flow, int *fd);
