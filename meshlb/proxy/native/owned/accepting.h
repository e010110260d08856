/* Accepts as many clients as the `Acceptor` has allowed, which knows limits and overload. */

#pragma once

#include "clients.h"

/* Handles an event of the listening socket `fd`. For the result, see `exchange.h`. */
int accept_alone(FastPath *self, int fd, PyObject *acceptor);

/* `FastPath.accept` and `begin`; see `net/reactor.py`. */
PyObject *FastPath_accept(FastPath *self, PyObject *args);
PyObject *FastPath_begin(FastPath *self, PyObject *args);
