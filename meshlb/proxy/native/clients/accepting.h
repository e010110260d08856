/* Accepts new connections in C. Python's `Acceptor`, which knows the connection limits and handles
 * overload, grants a credit: the number of clients that C may accept without asking again.
 */

#pragma once

#include "clients.h"

#include <netinet/in.h>

/* A socket address of either IP version. */
typedef union {
    struct sockaddr any;
    struct sockaddr_in ipv4;
    struct sockaddr_in6 ipv6;
} PeerAddress;

/* Returns the IP address as text in a `bytes` object, or NULL with an exception set. */
PyObject *format_peer_ip(const PeerAddress *peer);

/* Handles an event of the listening socket `fd` by accepting one client. Returns 1, 0 if Python's
 * `acceptor` has to handle the event, or -1 with an exception set.
 */
int on_listening_socket_event(FastPath *self, int fd, PyObject *acceptor);

/* The methods `accept`, which accepts clients until the credit is used up, and `begin`, which takes
 * over a connection that Python has accepted. `net/reactor.py` documents them.
 */
PyObject *FastPath_accept(FastPath *self, PyObject *args);
PyObject *FastPath_begin(FastPath *self, PyObject *args);
