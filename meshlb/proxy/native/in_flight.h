/* The state of the C fast path in one reactor (event loop), and its exchanges in flight.
 *
 * An exchange is one request and its response. While C carries it, Python has no object for it.
 * Before Python looks at the requests of a connection, C hands them off: see `hand_off_to_python`.
 */

#pragma once

#include "http1_syntax.h"
#include "plan/facts.h"
#include "python_objects.h"
#include "span.h"

#include <sys/epoll.h>

/* The id and the flow-control state of an HTTP/2 stream. The fields are those of
 * `core.protocols.http2.session.StreamState`. `window_bytes` is the full size of the receive
 * window, and `unacknowledged_bytes` were consumed but not yet returned by a WINDOW_UPDATE.
 */
typedef struct {
    uint32_t id; /* 0 if the peer speaks HTTP/1.1. */
    long send_window, receive_window, window_bytes, unacknowledged_bytes;
} Stream;

/* The stream that carries a request to an HTTP/2 backend. */
typedef struct {
    Stream stream;          /* Its `id` is 0 if the backend speaks HTTP/1.1. */
    BodyState upload_state; /* How much of the request body the backend has yet to get. */
    int wants_trailers;     /* The request has `TE: trailers`. */
    PyObject *kept_body;    /* The request body so far, in case of a retry; or NULL. */
    /* The bytes that complete the response, as HTTP/1.1; or NULL. They are held back while the
     * backend has not ended the stream. */
    PyObject *last_piece;
    size_t last_content_bytes; /* The size of the body content in `last_piece`. */
} BackendStream;

/* A request that is not sent yet. It waits for the cluster to agree on its backend, in the queue of
 * a full backend, or for a new connection to open. */
typedef struct {
    Span message; /* The head and the body so far, in memory of its own; `at` is NULL once sent. */
    PyObject *queue_entry; /* Its `QueuedRequest` while it is queued, and has no `upstream`. */
    int is_repeatable;     /* It is idempotent and has no body, so it may be sent again. */
} PendingRequest;

/* The bytes that a slow client or backend has yet to accept; see `back_pressure.h`. */
typedef struct {
    char *memory; /* The allocation that `unsent` points into; NULL unless there is a stall. */
    Span unsent;
    int has_changed_backend_events; /* The backend's socket is not watched for the usual events. */
} Stall;

/* A socket that C has opened to a backend for a WebSocket, and for which Python has no `Upstream`
 * object; see `backend/bare_connections.h`. */
typedef struct {
    /* A `WebSocketPlan`, which says how to connect and has the tunnel's settings; NULL if the
     * exchange has no such connection. */
    TunnelPlan *plan;
    int fd;
} BareConnection;

/* One request and its response. It owns references to its Python objects. Fields that end in `_at`
 * are times on the reactor's clock, in seconds. */
typedef struct Exchange {
    PyObject *connection; /* The client's connection: a Python object, or an `HttpClient`. */
    PyObject *context;    /* The `ListenerContext` of the client's listener. */
    PyObject *upstream;   /* The backend connection; NULL while there is no object for one. */
    PyObject *session;    /* The routing decision: a `KnownSession`, which is a named tuple. */
    Facts facts;          /* The properties of the request that its route's steps may read. */
    Stream stream;        /* The client's HTTP/2 stream. */
    BackendStream backend_http2;
    PendingRequest pending;
    BareConnection bare_connection;

    /* A claim is a request to the cluster to agree on the backend of a new session. */
    PyObject *claim; /* The `AwaitedClaim` for which the request or response waits; or NULL. */
    double claim_started_at;     /* When that wait began. */
    double pin_s;                /* The time spent on earlier claims. */
    int has_claimed_new_session; /* The session that the response begins has been claimed. */
    int is_paused_for_claim;     /* The backend is not read until the claim ends. */
    int awaits_first_event; /* The response is an event stream that may yet issue a session id. */

    double request_at;         /* When the request arrived. */
    double response_at;        /* When the head of the response was forwarded. */
    double received_at;        /* When the latest piece of the request body arrived. */
    double queue_s, connect_s; /* The finished waits in the backend's queue, and for connecting. */
    double progress_at; /* When a piece of the request last arrived, or stalled bytes were sent. */
    double renew_at;    /* By when its session has to be renewed in the stick table. */
    unsigned long sent_in_batch; /* The number of the epoll batch in which the request was sent. */

    int client_fd;
    int upstream_fd;     /* -1 without an `upstream`. */
    int is_last_request; /* The client's connection ends after this exchange. */
    int is_head_request, opens_websocket;
    int response_started;      /* The head of the response has gone to the client. */
    int is_overdue;            /* It has been counted as a request that keeps its client waiting. */
    int has_enabled_keepalive; /* A time-out check has turned on TCP keepalive at `upstream`. */
    int needs_response_buffering; /* Python has to buffer the response if the client is slow. */
    Stall stall;

    PyObject *compressor; /* The `CompressedResponse` of a body in several pieces; or NULL. */
    Response response;
    size_t body_bytes;            /* How much of the request body has arrived. */
    BodyState request_body_state; /* How much of the request body is still to come. */
    char *head;                   /* A copy of the request head, as HTTP/1.1. */
    size_t head_bytes;            /* The size of that head. */
    size_t head_capacity_bytes;   /* The size allocated at `head`, which later exchanges reuse. */

    /* The other exchanges of the same client. In the free list, `next` is the next free one. */
    struct Exchange *next, *previous;
    struct Exchange *next_on_upstream; /* The next older exchange on the same backend connection. */
} Exchange;

/* The C event loop of one reactor. A batch is the events that one call of epoll reports. */
typedef struct {
    PyObject_HEAD
    int epoll_fd;
    PyObject *reactor;
    PyObject *clock;       /* The function that returns trio's time. */
    PyObject *handlers;    /* The reactor's dict from each descriptor to its event handler. */
    PyObject *changed;     /* The reactor's dict of the event masks that changed in this batch. */
    PyObject *now;         /* `now_s` as a Python float. */
    PyObject *zero_float;  /* The Python constant 0.0. */
    PyObject *empty_bytes; /* The Python constant b"". */
    PyObject *failed; /* The descriptor and the handler for which `serve` last raised; or None. */
    /* A list of the HTTP/2 connections with frames to send after this batch. */
    PyObject *unflushed_connections;
    double now_s; /* The time on trio's clock, read once for each batch. */
    /* The reactor's callbacks and trio's tasks that cannot run until `serve` returns. */
    PyObject *after_batch, *ready_tasks;
    double clock_offset_s; /* Trio's clock minus CLOCK_MONOTONIC; NaN under a test's clock. */

    unsigned long batch;   /* The number of the current batch. */
    int is_reactor_synced; /* `sync_reactor` has run in this batch, as it does before a handler. */
    int has_other_work;    /* Tasks or scheduled work wait for the end of this batch. */
    int event_count;       /* How many of `events` belong to this batch. */
    int next_event_index;  /* The index of the next event to handle. */
    int ends;              /* How many connections have ended in this batch. */

    /* The newest exchange of each client or backend connection, indexed by descriptor. */
    Exchange **exchanges;
    size_t exchanges_capacity; /* The length of `exchanges`. */
    Exchange *free_exchanges;  /* The first of the released exchanges, whose memory is reused. */
    int stalled_exchanges;
    struct epoll_event *events;

    /* Scratch buffers, which all connections share. */
    Buffer frames;     /* Space for an incomplete HTTP/2 frame of an earlier read, and then `in`. */
    char *in;          /* The bytes of the latest read; this is the last READ_BYTES of `frames`. */
    char *datagrams;   /* The buffer for one read of a UDP listener; NULL until it is needed. */
    Buffer out;        /* The message that is about to be sent, as HTTP/1.1. */
    Buffer translated; /* An HTTP/2 request rewritten as HTTP/1.1, or a body without framing. */
    Buffer hpack_strings; /* The decoded strings of an HPACK header block, or an encoded block. */
    Buffer lb_cookies_buffer; /* The values of a request's load-balancer cookies. */
    Scratch scratch;
    /* The remaining buffers are for backends that speak HTTP/2. */
    Buffer backend_frames, backend_hpack_strings;
    Buffer content; /* Body content on its way between DATA frames and HTTP/1.1, or trailers. */
} FastPath;

/* Returns the size of the buffer `out`. It has to hold a head that has grown by a space after each
 * `;` of a Cookie and by its route's rewrites, and also one read of the body.
 */
static inline size_t
out_buffer_bytes(void)
{
    return 3 * READ_BYTES;
}

/* Returns a writer for `self->in`, for bytes that are then treated as if they had been read. */
static inline Writer
input_writer(FastPath *self)
{
    return writer_at(self->in, READ_BYTES);
}

/* Allocates the buffers, each separately so that AddressSanitizer sees an overrun. Returns 0, or -1
 * with an exception set.
 */
int make_buffers(FastPath *self);

/* Frees the buffers, also after `make_buffers` has failed. */
void free_buffers(FastPath *self);

/* Returns the newest exchange of the client or backend connection `fd`, or NULL if it has none. */
static inline Exchange *
exchange_at(FastPath *self, long fd)
{
    return (size_t)fd < self->exchanges_capacity ? self->exchanges[fd] : NULL;
}

/* Reserves the memory for an exchange between these descriptors, and copies `head` into it. Returns
 * NULL if memory runs out.
 *
 * The caller owns the result, even while Python code runs, until it passes it to
 * `activate_exchange` or `recycle_exchange`.
 */
Exchange *reserve_exchange(FastPath *self, int client_fd, int upstream_fd, Span head);

/* Puts `exchange`, which may be NULL, on the free list for a later reservation. */
void recycle_exchange(FastPath *self, Exchange *exchange);

/* Initialises a reserved `exchange`, links it to its client, and returns it. This cannot fail. */
Exchange *activate_exchange(FastPath *self, Exchange *exchange, int client_fd);

/* Links `exchange` to its backend connection. This steals the reference to `upstream`. */
void attach_upstream(FastPath *self, Exchange *exchange, PyObject *upstream, int upstream_fd);

/* Unlinks `exchange` from its connections, releases its objects, and puts it on the free list. */
void release_exchange(FastPath *self, Exchange *exchange);

/* Copies the number and the time of this batch to the Python reactor. Call this before running any
 * Python code that may use them. Returns 0, or -1 with an exception set.
 */
int sync_reactor(FastPath *self);

/* Calls a Python method after `sync_reactor`, and discards its result. `argument` may be NULL for
 * no arguments, or a tuple for several. Returns 0, or -1 with an exception set.
 */
int call_python(FastPath *self, PyObject *object, const char *method, PyObject *argument);

/* Works like `call_python`, with a `bytes` object as the only argument. */
int call_python_with_bytes(FastPath *self, PyObject *object, const char *method, Span bytes);

/* Returns how long the backend connection may be reused after `response`: a little less than the
 * time-out in its Keep-Alive field, or infinity if it states none.
 */
double idle_s_max(const Response *response);

/* Returns whether the request has gone to a backend, at least in part, and so is not pending. */
static inline int
is_request_sent(const Exchange *exchange)
{
    return exchange->pending.message.at == NULL;
}

static inline int
is_stalled(const Exchange *exchange)
{
    return exchange->stall.memory != NULL;
}

/* The events for which the sockets of an exchange are watched unless it is stalled. */
#define READABLE (EPOLLIN | EPOLLRDHUP)

/* Changes the epoll events for which `fd` is watched. Returns 0, or -1 with an exception set. */
int watch_for(FastPath *self, int fd, uint32_t events);

/* Changes the events of an HTTP/1.1 client's socket for a stall; does nothing for an HTTP/2 client.
 * Returns 0, or -1 with an exception set.
 */
int watch_stalled_client(FastPath *self, const Exchange *exchange);

/* Frees the bytes of the stall, and watches the sockets of `exchange` for reading again. Returns 0,
 * or -1 with an exception set.
 */
int end_stall(FastPath *self, Exchange *exchange);

/* Returns whether the request body may grow by `size` bytes before Python has to take over. */
static inline int
is_within_body_limit(const Exchange *exchange, size_t size)
{
    return exchange->body_bytes + size <= exchange->facts.body_bytes_max;
}

/* Returns the part of the body that has arrived, for a request that is not sent yet. */
static inline Span
held_body(const Exchange *exchange)
{
    assert(!is_request_sent(exchange));
    return without_first(exchange->pending.message,
                         exchange->pending.message.size - exchange->body_bytes);
}

/* Wraps the `bare_connection` of `exchange` in a Python `Upstream`. Does nothing if there is no
 * such socket, or if `exchange` is NULL. Returns 0, or -1 with an exception set.
 */
int wrap_bare_connection(FastPath *self, Exchange *exchange);

/* Releases `exchange`, and lets Python continue it. `unsent` has the bytes that are still due to
 * the backend or, once the response has started, to the client. Returns 0, or -1 with an exception
 * set.
 */
int hand_off_with_unsent(FastPath *self, Exchange *exchange, Span unsent);

/* Works like `hand_off_with_unsent`; the only unsent bytes are those of a stall, if any. */
int hand_off_to_python(FastPath *self, Exchange *exchange);

/* Hands all exchanges of the connection `fd` off to Python. Returns 0, or -1 with an exception set.
 */
int hand_off_all_to_python(FastPath *self, long fd);
