/* Reads from and writes to the socket of a `ReactorStream` or an `HttpClient`, which may use TLS.
 */

#pragma once

#include "owned/http_client.h"
#include "python_objects.h"
#include "span.h"
#include "tls.h"

static inline int
is_plain(PyObject *stream)
{
    return (PyObject *)Py_TYPE(GET(stream, _sock, stream)) == socket_class;
}

int descriptor_of(PyObject *stream);

static inline int
is_closed(PyObject *stream)
{
    const HttpClient *client = struct_in(&stream);
    return client != NULL ? client->owned.among == NULL : GET(stream, closed, stream) != Py_False;
}

static inline int
has_backlog(PyObject *stream)
{
    return struct_in(&stream) == NULL && GET(stream, backlog, stream) != Py_None;
}

/* Returns the record layer of `stream`; NULL if it has none here. */
TlsRecords *records_of(PyObject *stream);

/* Returns whether the two functions below can use the socket of `stream`. */
static inline int
is_usable(PyObject *stream)
{
    return is_plain(stream) || records_of(stream) != NULL;
}

/* Does as recv(2), into `to`, which has room for READ_BYTES. */
ssize_t receive_from(PyObject *stream, char *to);

/* Returns whether `stream` is open and has nothing to read, as far as the kernel knows. */
int is_silent(PyObject *stream);

/* Does as send(2). */
ssize_t send_to(PyObject *stream, Span chunk);

/* Sends `chunk`, and returns the part that was not taken. Python finds out itself why that was
 * so. */
Span send_some(PyObject *stream, Span chunk);
