/* Reads facts, which are properties of a request or of its response, and fills templates with them.
 *
 * A template is a tuple of pieces, each a literal text or a fact. For example, the pieces
 * "https://" and HOST may yield `https://shop.example`. Cache keys, header values, rewritten
 * targets and access-log lines are all made in this way; see `plans/facts.py`.
 *
 * Functions that read a fact return 1; 0 if only Python can determine it; or -1 with an exception
 * set.
 */

#pragma once

#include "../python_objects.h"
#include "../span.h"
#include "steps.h"
#include "text_syntax.h"

/* The most characters in a request id that C generates. */
#define REQUEST_ID_CHARS_MAX 32
/* How many random bytes are fetched from the kernel at once. */
#define RANDOM_POOL_BYTES 4096

#define TRACEPARENT_BYTES 55

/* The W3C trace context of a request; see `traces.h`. */
typedef struct {
    size_t traceparent_bytes; /* 0 if the request is not traced. */
    int is_sampled;
    int is_continued;                    /* The request has come with a valid `traceparent`. */
    char traceparent[TRACEPARENT_BYTES]; /* The value of that field for the backend. */
} Trace;

/* The inputs from which the facts about one request are read. It owns its Python objects. */
typedef struct {
    Span head;         /* The head of the request, as HTTP/1.1. */
    PyObject *context; /* The `ListenerContext` of its listener. */
    PyObject *route;
    PyObject *peer; /* The IP address at the other end of the connection. */
    /* The client behind any trusted proxy, a `ClientFacts`; NULL if the listener trusts none. */
    PyObject *client;
    PyObject *user;          /* The user's name; NULL if the route has no login. */
    PyObject *soap_elements; /* NULL if the request is not SOAP, or no sticky rule reads SOAP. */
    int is_peer_secure, is_http10, is_http2;
    int may_be_handshake;    /* It may ask for a session id of a protocol such as Socket.IO. */
    size_t body_bytes_max;   /* Python takes over a request whose body grows beyond this. */
    size_t request_id_bytes; /* 0 until an id has been generated. */
    char request_id[REQUEST_ID_CHARS_MAX];
    Trace trace;
    Span lb_cookies; /* The load-balancer cookies' values; valid until the request is sent. */
} Facts;

/* The outcome of a finished exchange, for the access log. */
typedef struct {
    PyObject *session; /* The `KnownSession`; NULL if this node has responded itself. */
    int status;
    size_t sent_bytes;
    double pin_s; /* The wait for the cluster to agree on the session's backend. */
    double queue_s, connect_s, first_byte_s, total_s;
    double response_unix_s; /* When the response began. */
} ExchangeSummary;

/* The working memory for reading facts and filling templates; all requests share it. */
typedef struct {
    Buffer value; /* The value of one fact; it has READ_BYTES. */
    Buffer path;  /* The normalised path, or a second temporary value; it has READ_BYTES. */
    Writer text;  /* The result of `fill_template`; its buffer grows as needed. */
    /* These two keep results of Python calls alive while a `Span` points into them. */
    PyObject *kept_result;    /* The latest result that `keep_python_result` has got. */
    PyObject *kept_response;  /* The latest response head or body that Python has written. */
    size_t random_bytes_left; /* How many bytes at the start of `random` are still unused. */
    char random[RANDOM_POOL_BYTES];
} Scratch;

/* Allocates the buffers of a zeroed `scratch`. Returns 1, or 0 if memory runs out. */
int make_scratch(Scratch *scratch);

/* Frees the memory of `scratch`, also after `make_scratch` has failed. */
void free_scratch(Scratch *scratch);

/* Returns a copy with its own references to the objects of `facts`. */
Facts copy_facts(const Facts *facts);

/* Releases the objects of `facts`. */
void clear_facts(Facts *facts);

/* Returns the client's IP address, which may be one that a trusted proxy has reported. */
static inline PyObject *
address_of(const Facts *facts)
{
    return facts->client == NULL ? facts->peer : PyTuple_GET_ITEM(facts->client, CLIENT_ADDRESS);
}

/* Returns whether the client has used TLS, to this node or to a trusted proxy. */
int is_secure(const Facts *facts);

/* Returns whether the request has come through a trusted proxy. */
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

/* Returns the request's path in the normalised form that routes compare. The result is absent if
 * Python has to normalise the path.
 */
static inline Span
normalised_path_of(Scratch *scratch, const Facts *facts)
{
    return normalise_path(before_first(target_of(facts->head), '?'), scratch->path);
}

/* Returns `size` random bytes, valid until the next call; absent if the kernel gives none. */
Span draw_random_bytes(Scratch *scratch, size_t size);

/* Sets `*value` to the request id that a trusted proxy has sent, or else to a generated one. Python
 * does this in `RequestState.variables`.
 */
int read_request_id(Scratch *scratch, Facts *facts, Span *value);

/* Points `*value` at `result`, the bytes that a Python call has returned, and keeps them alive
 * until this function is called again. This steals the reference. Returns 1, or -1 if `result` is
 * NULL.
 */
int keep_python_result(Scratch *scratch, PyObject *result, Span *value);

/* Sets `*value` to an attribute of the client's `TlsClient`, or to the item of that attribute with
 * the index `index` unless that is negative. `*value` stays unchanged if the text is empty, or if
 * the client has no such TLS details.
 */
int read_tls_fact(const Facts *facts, PyObject *attribute, Py_ssize_t index, Span *value);

/* The result of filling a template. */
typedef struct {
    Span text;     /* Valid until the next template is filled. */
    int has_value; /* At least one fact, apart from literal text, was not empty. */
} FilledTemplate;

/* Fills in `template`, a tuple of pieces. `summary` is NULL until the exchange has ended. */
int fill_template(Scratch *scratch, Facts *facts, const ExchangeSummary *summary,
                  PyObject *template, FilledTemplate *filled);
