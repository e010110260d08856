/* Accepts as many clients as the `Acceptor` has allowed, which knows limits and overload. */

#pragma once

#include "clients.h"

#include <netinet/in.h>

typedef union {
    struct sockaddr any;
    struct sockaddr_in four;
    struct sockaddr_in6 six;
} PeerAddress;

/* Returns the IP address as text in bytes; NULL with an exception. */
PyObject *name_peer(const PeerAddress *peer);

/* Handles an event of the listening socket `fd`. For the result, see `exchange.h`. */
int accept_alone(FastPath *self, int fd, PyObject *acceptor);

/* `FastPath.accept` and `begin`; see `net/reactor.py`. */
PyObject *FastPath_accept(FastPath *self, PyObject *args);
PyObject *FastPath_begin(FastPath *self, PyObject *args);
