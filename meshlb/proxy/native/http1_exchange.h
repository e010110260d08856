/* The client's side of an exchange of HTTP/1.1; see `proxy/http1/connection.py`.
 *
 * While a connection has an exchange, its phase is FAST. For the results of functions, see
 * `exchange.h`.
 */

#pragma once

#include "exchange.h"
#include "in_flight.h"

/* Passes the result of a read, `size` bytes in `in`, to the Python object of a client. */
int pass_read_to_python(FastPath *self, PyObject *connection, ssize_t size);

/* Reads from a client that is between two requests. */
int receive_request(FastPath *self, int fd, PyObject *connection);

/* Reads on in the body of an exchange's request. */
int receive_body(FastPath *self, Exchange *exchange);

/* Sends `piece` of a response to the client. */
int deliver_by_http1(FastPath *self, Exchange *exchange, const Piece *piece);
