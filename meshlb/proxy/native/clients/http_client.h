/* `HttpClient`, the struct for a client connection that C serves without Python objects, from its
 * TLS handshake through HTTP/1 or HTTP/2. Python's side is `HttpOpening`.
 *
 * The struct stands in for an `Http1Connection` or `Http2Connection` in a `Client` and an
 * `Exchange`. If any code looks up an attribute that only those classes have, Python makes the real
 * object, which serves the client from then on.
 *
 * Unless they say otherwise, functions that return an int return 0, or -1 with an exception set.
 */

#pragma once

#include "../tls.h"
#include "clients.h"

typedef enum {
    IN_HANDSHAKE,
    HANDSHAKE_QUEUED, /* The process is busy, so the handshake waits in a queue, outside epoll. */
    SPEAKS_HTTP,
    LINGERING, /* It has been sent its last response and a FIN, and has yet to close. */
} HttpStage;

typedef struct {
    Native native;
    HttpOpening *opening;   /* The settings and callbacks of its listener. */
    PyObject *address;      /* Its IP address; see `ClientConnection.client`. */
    PyObject *address_pair; /* The addresses in its PROXY header, or None. */
    PyObject *channel;      /* The `TlsChannel`, which owns `fd`; NULL until TLS has begun. */
    TlsRecords *records;    /* The TLS record layer of `channel`. */
    PyObject *kept_head;    /* The head of a SOAP request that waits for its body; or NULL. */
    Http2Session *session;  /* NULL unless it has chosen HTTP/2 in its handshake. */
    double progress_at;     /* When it last made progress. */
    double check_at; /* When its latest request is checked, or Python takes over its handshake. */
    int fd;
    HttpStage stage;
    char is_secure;
    char was_queued; /* It has waited in the listener's `OverloadQueue`. */
    char is_reused;  /* It has received at least one complete response. */
} HttpClient;

/* Returns `*connection` as an `HttpClient`, or NULL if it is a Python object. If it is a struct
 * that Python has taken over, this points `*connection` at the Python object, and returns NULL.
 */
static inline HttpClient *
native_client_of(PyObject **connection)
{
    if (Py_TYPE(*connection)->tp_base != &Native_Type)
        return NULL;
    HttpClient *client = (HttpClient *)*connection;
    if (client->native.python_object == NULL)
        return client;
    *connection = client->native.python_object;
    return NULL;
}

/* Returns whether a client's connection, a struct or an object, speaks HTTP/2. */
static inline int
speaks_http2(PyObject *connection)
{
    const HttpClient *client = native_client_of(&connection);
    return client != NULL ? client->session != NULL
                          : (PyObject *)Py_TYPE(connection) == http2_class;
}

static inline int
is_in_handshake(const HttpClient *client)
{
    return client->stage <= HANDSHAKE_QUEUED;
}

/* Returns the Python object for a client's connection as a borrowed reference, or NULL with an
 * exception set. A struct is handed off to Python first; its exchanges in flight stay in C.
 */
PyObject *ensure_python_connection(FastPath *self, PyObject *connection);

/* Records that a client's connection has just sent or received bytes, for its idle time-out. */
static inline void
note_progress(FastPath *self, PyObject *connection)
{
    HttpClient *client = native_client_of(&connection);
    if (client != NULL)
        client->progress_at = self->now_s;
    else
        SET(stream, progress_at, connection, self->now);
}

/* Brings the next check of the time-outs of `client` forward to `deadline`, unless it is earlier.
 */
int check_http_client_by(HttpClient *client, double deadline);

/* Schedules a check of the time-outs of the request that `client` has just sent. */
static inline int
note_request(FastPath *self, HttpClient *client)
{
    client->check_at = self->now_s + client->opening->recheck_s;
    return check_http_client_by(client, client->check_at);
}

/* Removes `client` from its listener's set of clients. The caller takes care of its socket. */
void release_http_client(HttpClient *client);

/* Closes the connection of a client that has no exchange; with a TCP reset if `with_reset`. */
int close_http_client(FastPath *self, HttpClient *client, int with_reset);

/* Ends a connection after its last response, like `Http1Connection.end_after_response`.
 * `may_send_more` makes it linger before it closes, for example because the request had a body, so
 * that the client may still be sending.
 */
int end_after_response(FastPath *self, PyObject *connection, int may_send_more);

/* The callbacks in the `NativeKind` of an `HttpClient`. */
int on_http_client_deadline(FastPath *self, Native *native, double now);
int http_client_to_python(FastPath *self, Native *native);
int abort_http_client(FastPath *self, Native *native);
void clear_http_client(Native *native);

/* Returns how many sent bytes the client has yet to acknowledge; INT_MAX after an error. Python's
 * version is `ReactorStream.undelivered_bytes`.
 */
int unacked_bytes_of(const HttpClient *client);
