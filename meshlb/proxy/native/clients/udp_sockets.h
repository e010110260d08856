/* The sockets of UDP flows towards their backends.
 *
 * The socket of a flow that has timed out is kept for the next flow, which saves creating, watching
 * and closing one. It gives up its port at once, so the next flow gets a random port like any
 * other; see `listeners/udp_ports.py`.
 */

#pragma once

#include "clients.h"

/* Takes the watched socket `fd` among `spares` for `SPARE_SOCKET_S`, or else closes it. */
int keep_socket(FastPath *self, PyObject *spares, int fd);

/* Returns the port of the socket `fd`, or 0. */
int local_port(int fd);

/* Does as `dropped_by_kernel` in `net/sockets/udp.py`. */
uint32_t dropped_by_kernel(int fd);

/* Closes the socket `fd`, which may be watched, or -1. */
int drop_socket(FastPath *self, int fd);

/* Does as `open_udp`, for a packed `address`, and lets `flow` have the events. `fd` gets the
 * socket, or -1 if the kernel refuses. */
int open_socket(FastPath *self, PyObject *spares, PyObject *address, Native *flow, int *fd);
