/* The parts of an exchange that are the same for HTTP/1.1 and HTTP/2.
 *
 * Functions that may leave their work to Python return 1 if they have done it, 0 if nothing has
 * been forwarded and Python has to, and -1 with an exception.
 */

#pragma once

#include "in_flight.h"
#include "http1_syntax.h"
#include "plan/facts.h"
#include "span.h"

/* The client that has sent a request. */
typedef struct {
    int fd;
    PyObject *connection, *context, *address;
    int is_secure;
} Client;

/* Returns whether a client has no backlog, or speaks HTTP/2 and has one far below its limit. */
int may_add_to_backlog(PyObject *connection);

/* Fills `client`; 0 if the listener has no use for the fast path now, or not with this client. */
int find_client(Client *client, int fd, PyObject *connection, PyObject *context, PyObject *address,
                PyObject *secure);

/* A request on its way to a backend. */
typedef struct {
    Request request;
    Span head;          /* As the client has sent it, or its translation. */
    Span unsent;        /* What the backend is to get, and in the end what it has not taken. */
    Exchange *exchange; /* Set once the request waits, or the backend has taken some of it. */
    const Facts *facts;
    int may_await_body;  /* The caller can keep a head until its body begins. */
    int must_await_body; /* Otherwise the request is for Python. */
    int awaits_body;     /* Set if it has to, because the body has the session key. */
    size_t
        answer_body_bytes; /* If this node answers, `unsent` is the response, with such a body. */
} Outgoing;

/* Begins the exchange of `outgoing` in `reserved`, the result of `reserve_exchange`. */
Exchange *begin_request(FastPath *self, Exchange *reserved, const Client *client, PyObject *session,
                        Outgoing *outgoing);

/* Gives `outgoing` the reference to `upstream`, after `reserve_exchange`. If it has waited in a
 * queue, it has an exchange already, and `reserved` is recycled. */
void begin_exchange(FastPath *self, Exchange *reserved, const Client *client, PyObject *session,
                    PyObject *upstream, int upstream_fd, Outgoing *outgoing);

/* What one read has brought of a response. */
typedef struct {
    Span head; /* In `out`, as a client of HTTP/1.1 gets it; empty after the first piece. */
    Span body;
    Span trailers; /* The header block that ends the response for a client of HTTP/2; or empty. */
    Rest before, rest; /* What was to come of the body before this piece, and what is after it. */
    PyObject *counts;  /* The `Latest` of the backend. */
} Piece;
