/* Accepts a client that arrives alone at a calm listener. `Acceptor` handles crowds and limits. */

#pragma once

#include "clients.h"

/* Handles an event of the listening socket `fd`. For the result, see `exchange.h`. */
int accept_alone(FastPath *self, int fd, PyObject *acceptor);

/* `FastPath.begin`; see `net/reactor.py`. */
PyObject *FastPath_begin(FastPath *self, PyObject *args);
