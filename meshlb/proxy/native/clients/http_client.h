/* The struct of a client in its TLS handshake, or of one that speaks HTTP; see `HttpOpening`.
 *
 * It takes the place of an `Http1Connection` or `Http2Connection` in a `Client` and an `Exchange`.
 * If an attribute of that class is looked up in the struct, Python makes the object, which is its
 * `successor` from then on.
 *
 * Functions that return an int return -1 with an exception.
 */

#pragma once

#include "../tls.h"
#include "clients.h"

typedef enum {
    IN_HANDSHAKE,
    AWAITS_TURN, /* The next step of its handshake waits, outside the reactor. */
    SPEAKS_HTTP,
    IS_PARTING, /* It has been sent its last response and a FIN. */
} HttpStage;

typedef struct {
    Native native;
    HttpOpening *opening;
    PyObject *address;      /* See `ClientConnection.client`. */
    PyObject *address_pair; /* The addresses in its PROXY header, or None. */
    PyObject *channel;      /* The `TlsChannel`, which owns `fd`; or NULL. */
    TlsRecords *records;    /* Those of `channel`. */
    PyObject *kept_head;    /* That of a request that `awaits_body`; or NULL. */
    Http2Session *session;  /* NULL unless it has chosen HTTP/2 in its handshake. */
    double progress_at;
    double check_at; /* When the latest request is checked, or Python gets the handshake. */
    int fd;
    HttpStage stage;
    char is_secure;
    char has_waited; /* It has been in the `OverloadQueue`. */
    char is_reused;  /* It has got a whole response. */
} HttpClient;

/* Returns the struct that `connection` is; NULL for an object of Python, and for a struct whose
 * successor has taken over, which then replaces it in `*connection`. */
static inline HttpClient *
struct_in(PyObject **connection)
{
    if (Py_TYPE(*connection)->tp_base != &Native_Type)
        return NULL;
    HttpClient *client = (HttpClient *)*connection;
    if (client->native.successor == NULL)
        return client;
    *connection = client->native.successor;
    return NULL;
}

/* Returns whether a client's connection, a struct or an object, speaks HTTP/2. */
static inline int
speaks_http2(PyObject *connection)
{
    const HttpClient *client = struct_in(&connection);
    return client != NULL ? client->session != NULL
                          : (PyObject *)Py_TYPE(connection) == http2_class;
}

static inline int
is_in_handshake(const HttpClient *client)
{
    return client->stage <= AWAITS_TURN;
}

/* Returns Python's object for a client's connection, and has it made if there is none; NULL with an
 * exception. The reference is borrowed. An exchange of the client goes on here. */
PyObject *as_python(FastPath *self, PyObject *connection);

/* Notes that a client's connection has moved bytes. */
static inline void
note_progress(FastPath *self, PyObject *connection)
{
    HttpClient *client = struct_in(&connection);
    if (client != NULL)
        client->progress_at = self->now_s;
    else
        SET(stream, progress_at, connection, self->now);
}

/* Brings the next check of `client` forward to `at`. */
int check_http_client_by(HttpClient *client, double at);

/* Notes that `client` has sent a request, which is checked if it lasts. */
static inline int
note_request(FastPath *self, HttpClient *client)
{
    client->check_at = self->now_s + client->opening->recheck_s;
    return check_http_client_by(client, client->check_at);
}

/* Takes `client` out of its set, and leaves its socket to the caller. */
void spend_http_client(HttpClient *client);

/* Closes the connection of a client that has no exchange. */
int close_http_client(FastPath *self, HttpClient *client, int with_reset);

/* Does as `Http1Connection.end_after_response`. */
int end_after_response(FastPath *self, PyObject *connection, int may_send_more);

/* The functions of its `NativeKind`. */
int http_client_is_due(FastPath *self, Native *native, double now);
int http_client_to_python(FastPath *self, Native *native);
int abort_http_client(FastPath *self, Native *native);
void clear_http_client(Native *native);

/* Returns how many bytes the client has yet to acknowledge. */
int bytes_owed_to(const HttpClient *client);
