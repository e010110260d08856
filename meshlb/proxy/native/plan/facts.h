/* The facts about an exchange, and the templates that are filled in with them.
 *
 * See `plans/facts.py`. Functions here return 1; 0 if only Python can tell a fact; and -1 with
 * an exception.
 */

#pragma once

#include "../python_objects.h"
#include "../span.h"
#include "steps.h"
#include "text_syntax.h"

/* The longest request id that is drawn here, and how many bytes are drawn at once. */
#define REQUEST_ID_ROOM 32
#define RANDOM_ROOM 4096

#define TRACEPARENT_BYTES 55

/* The place of a request in its trace; see `traces.h`. */
typedef struct {
    size_t own_bytes; /* 0: the request is not traced. */
    int is_sampled, is_continued;
    char own[TRACEPARENT_BYTES]; /* The `traceparent` for the backend. */
} Trace;

/* All that is known about one exchange. It owns its objects. */
typedef struct {
    Span head; /* The head of the request, as HTTP/1.1. */
    PyObject *context, *route;
    PyObject *peer;          /* The address of the connection. */
    PyObject *client;        /* The `ClientFacts`; NULL: the peer is the client. */
    PyObject *user;          /* NULL: the route has no login. */
    PyObject *soap_elements; /* NULL: the request is not SOAP, or no rule asks. */
    int is_peer_secure, is_http10, is_http2;
    size_t body_bytes_max;   /* Python continues with a request whose body grows beyond it. */
    size_t request_id_bytes; /* 0: none has been drawn yet. */
    char request_id[REQUEST_ID_ROOM];
    Trace trace;
    Span lb_cookies; /* Only until the request has been sent. */
} Facts;

/* The facts about the end of an exchange. */
typedef struct {
    PyObject *session; /* NULL: this node has answered. */
    int status;
    size_t sent_bytes;
    double pin_s, queue_s, connect_s, first_byte_s, total_s;
    double answered_unix_s;
} Ending;

/* The memory in which facts are read and templates are filled in. */
typedef struct {
    Buffer value;   /* One fact; it has room for READ_BYTES. */
    Buffer path;    /* The plain path; likewise. */
    Writer text;    /* The result of `fill`; its buffer grows. */
    PyObject *made; /* The latest result of a call, which a `Span` may point into. */
    PyObject *head; /* Likewise for the latest head and body that Python has written. */
    size_t random_bytes;
    char random[RANDOM_ROOM];
} Scratch;

/* Allocates `scratch`, which is all zeros; 0 if there is no memory. */
int make_scratch(Scratch *scratch);

/* Frees the memory of `scratch`, also after `make_scratch` has failed. */
void free_scratch(Scratch *scratch);

/* Returns a copy with its own references to the objects of `facts`. */
Facts copy_facts(const Facts *facts);

/* Releases the objects of `facts`. */
void clear_facts(Facts *facts);

static inline PyObject *
address_of(const Facts *facts)
{
    return facts->client == NULL ? facts->peer : PyTuple_GET_ITEM(facts->client, CLIENT_ADDRESS);
}

/* Returns whether the client has used TLS, to this node or to a trusted proxy. */
int is_secure(const Facts *facts);

static inline int
is_relayed(const Facts *facts)
{
    return facts->client != NULL && PyTuple_GET_ITEM(facts->client, CLIENT_IS_RELAYED) == Py_True;
}

static inline Span
user_of(const Facts *facts)
{
    return facts->user == NULL ? TEXT("") : span_of(facts->user);
}

/* Returns the path as routes compare it; absent: for Python. */
static inline Span
path_of(Scratch *scratch, const Facts *facts)
{
    return plain_path(before(target_of(facts->head), '?'), scratch->path);
}

/* Returns `size` random bytes, which last until the next call; absent if the kernel has none. */
Span draw(Scratch *scratch, size_t size);

/* Does as `RequestState.variables` for the id: a trusted proxy's, or else a new one. */
int read_request_id(Scratch *scratch, Facts *facts, Span *value);

/* Lets `value` be the bytes that a call has returned. */
int read_result(Scratch *scratch, PyObject *result, Span *value);

/* Reads an attribute of a `TlsClient`, or its item number `at` unless that is negative. The value
 * stays absent if it is empty, and for all other clients. */
int read_fact_of_tls(const Facts *facts, PyObject *attribute, Py_ssize_t at, Span *value);

/* A template that has been filled in; `text` lasts until the next one is. */
typedef struct {
    Span text;
    int has_value; /* Some fact other than a text was not empty. */
} Filled;

/* Fills in `template`, a tuple of pieces. `ending` is NULL until the exchange has ended. */
int fill(Scratch *scratch, Facts *facts, const Ending *ending, PyObject *template, Filled *filled);
