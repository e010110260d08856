/* The parts of an exchange (a request and its response) that HTTP/1.1 and HTTP/2 share.
 *
 * Functions that may leave their work to Python, here and in the files that refer to this one,
 * return one of three results:
 *
 *     1   C has done the work.
 *     0   Nothing has been forwarded, and Python has to do the work.
 *     -1  An exception is set.
 */

#pragma once

#include "in_flight.h"
#include "http1_syntax.h"
#include "plan/facts.h"
#include "span.h"

/* The client that has sent a request. The references are borrowed. */
typedef struct {
    int fd;
    PyObject *connection; /* A Python connection object, or an `HttpClient` struct. */
    PyObject *context;    /* The `ListenerContext` of its listener. */
    PyObject *address;    /* Its IP address, as bytes. */
    int is_secure;
} Client;

/* Returns whether C may send more to a client. That is so if Python has no backlog of unsent bytes
 * for it, or if it speaks HTTP/2 and its backlog is below half of the limit.
 */
int may_add_to_backlog(PyObject *connection);

/* Fills in `client`, and returns whether C may serve its requests now. It may not, for example,
 * while the listener drains.
 */
int prepare_eligible_client(Client *client, int fd, PyObject *connection, PyObject *context,
                            PyObject *address, PyObject *secure);

/* A request on its way to a backend. */
typedef struct {
    Request request;
    Span head;   /* The head as the client has sent it; for HTTP/2, translated to HTTP/1.1. */
    Span unsent; /* The bytes for the backend; after sending, those that it has not accepted. */
    Exchange *exchange; /* Set once the request waits, or the backend has accepted some of it. */
    const Facts *facts; /* Its properties that the route may use, such as the client's address. */

    /* The session key of a SOAP request may be in a body that has not begun to arrive. */
    int may_await_body;  /* The caller is able to keep the head until the body begins. */
    int must_await_body; /* A request that need not wait for its body is left to Python. */
    int awaits_body;     /* Set if the caller has to keep the head, and wait for the body. */

    /* If this node responds itself, `unsent` is that response, and this is the size of its body. */
    size_t local_response_body_bytes;
} OutgoingRequest;

/* Starts the exchange of `outgoing`, without a backend connection, and returns it. `reserved` is
 * the memory for it, from `reserve_exchange`. `session` is the routing decision, with the backend.
 */
Exchange *start_exchange(FastPath *self, Exchange *reserved, const Client *client,
                         PyObject *session, OutgoingRequest *outgoing);

/* Starts the exchange of `outgoing` on the backend connection `upstream`, whose reference this
 * steals. `reserved` is the result of `reserve_exchange`. A request that has waited in a queue has
 * an exchange already; then `reserved` is recycled.
 */
void start_exchange_on_upstream(FastPath *self, Exchange *reserved, const Client *client,
                                PyObject *session, PyObject *upstream, int upstream_fd,
                                OutgoingRequest *outgoing);

/* The part of a response that one read has brought. */
typedef struct {
    Span head; /* The head for an HTTP/1.1 client, in `self->out`; empty after the first piece. */
    Span body;
    Span trailers; /* The header block that ends the response for an HTTP/2 client; or empty. */
    BodyState state_before,
        state_after;  /* How much of the body was to come before this piece, and is after it. */
    PyObject *counts; /* The backend's request counters, a `PendingCounts`. */
} ResponsePiece;
