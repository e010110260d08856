/* Reads from and writes to the socket of a connection, with or without TLS.
 *
 * A `stream` has one of two forms:
 *
 * - A Python `ReactorStream`. `GET(stream, name, object)` reads the attribute `name` of such an
 *   object; its first argument names the class.
 * - An `HttpClient`: a C struct for a client that has no Python objects yet.
 *
 * `native_client_of(&stream)` tells them apart: it returns the `HttpClient`, or NULL for a Python
 * object. If Python has taken the client over, it returns NULL and points `stream` at the Python
 * object.
 */

#pragma once

#include "clients/http_client.h"
#include "python_objects.h"
#include "span.h"
#include "tls.h"

/* Returns whether `stream`, which must be a Python object, has a socket without TLS. */
static inline int
is_plain(PyObject *stream)
{
    return (PyObject *)Py_TYPE(GET(stream, _sock, stream)) == socket_class;
}

/* Returns the file descriptor of the socket. */
int descriptor_of(PyObject *stream);

/* Returns whether the connection is closed. */
static inline int
is_closed(PyObject *stream)
{
    const HttpClient *client = native_client_of(&stream);
    if (client != NULL) {
        /* A struct leaves the set of its listener's clients, `client_set`, when it is closed. */
        return client->native.client_set == NULL;
    }
    return GET(stream, closed, stream) != Py_False;
}

/* Returns whether Python holds bytes that it has yet to send; never true for an `HttpClient`. */
static inline int
has_backlog(PyObject *stream)
{
    return native_client_of(&stream) == NULL && GET(stream, backlog, stream) != Py_None;
}

/* Returns the TLS record layer of `stream`; NULL without TLS, or if Python does the encryption. */
TlsRecords *tls_records_of(PyObject *stream);

/* Returns whether `receive_from` and `send_to` can use `stream`, which must be a Python object. */
static inline int
supports_native_io(PyObject *stream)
{
    return is_plain(stream) || tls_records_of(stream) != NULL;
}

/* Reads like recv(2), and decrypts if there is TLS. `to` must have room for READ_BYTES. */
ssize_t receive_from(PyObject *stream, char *to);

/* Returns whether `stream` is open and has no unread bytes, as far as the kernel knows. */
int is_open_and_drained(PyObject *stream);

/* Writes like send(2), and encrypts if there is TLS. */
ssize_t send_to(PyObject *stream, Span chunk);

/* Sends `chunk`, and returns the part that was not sent. An error is not reported: Python fails too
 * when it sends that part. */
Span send_some(PyObject *stream, Span chunk);
