/* Reads requests from HTTP/1.1 clients, and sends them their responses. The Python counterpart is
 * `proxy/http1/connection.py`; its connection is in the phase FAST while C carries an exchange.
 *
 * The functions return 1 if they have done their work, 0 if nothing has been forwarded and Python
 * has to do it, or -1 with an exception set.
 */

#pragma once

#include "exchange.h"
#include "in_flight.h"

/* Passes the result of a read to the client's Python object: `size` bytes in `self->in`, or an
 * error if `size` is negative.
 */
int pass_read_to_python(FastPath *self, PyObject *connection, ssize_t size);

/* Reads the next request from a client that has none in progress, and forwards it. */
int receive_request(FastPath *self, int fd, PyObject *connection);

/* Reads more of the request body of `exchange` from the client, and forwards it. */
int receive_request_body(FastPath *self, Exchange *exchange);

/* Sends `piece` of a response to the client. The last piece also ends the exchange. */
int deliver_by_http1(FastPath *self, Exchange *exchange, const ResponsePiece *piece);
