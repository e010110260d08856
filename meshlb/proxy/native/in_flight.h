/* The state of the fast path in one reactor, and the exchanges that it has in flight.
 *
 * Python has no object for such an exchange. Before it looks at a connection's requests, it takes
 * them over: see `resume_python`.
 */

#pragma once

#include "http1_syntax.h"
#include "plan/facts.h"
#include "python_objects.h"
#include "span.h"

#include <sys/epoll.h>

/* The stream of an HTTP/2 request; see `core.protocols.http2.session.StreamState`. */
typedef struct {
    uint32_t id; /* 0: the client speaks HTTP/1.1. */
    long send_window, receive_window, window_bytes, unacknowledged_bytes;
} Stream;

/* The stream of a request at a backend that speaks HTTP/2. */
typedef struct {
    Stream stream; /* Its `id` is 0 if the backend speaks HTTP/1.1. */
    Rest unsent;   /* What the backend has yet to get of the body. */
    int wants_trailers;
    PyObject *kept_body;       /* The body so far, for another attempt; or NULL. */
    PyObject *last_piece;      /* The text that completes the response, while the stream goes on. */
    size_t last_content_bytes; /* How much of that is content. */
} BackendStream;

/* A request that waits for room at its backend, or for its connection. */
typedef struct {
    Span held; /* What the backend is to get, with the body last; `at` is NULL once it is sent. */
    PyObject *queue_entry; /* The `QueuedRequest` while it waits for room, and has no `upstream`. */
    int is_repeatable;     /* As in its `Request`. */
} Waiting;

/* The bytes that a slow client or backend has yet to take; see `back_pressure.h`. */
typedef struct {
    char *memory; /* NULL unless the exchange is stalled. */
    Span unsent;
    int has_changed_backend; /* The backend's socket is watched for other events than usual. */
} Stall;

/* A backend's connection without an `upstream`; see `backend/bare_connections.h`. */
typedef struct {
    TunnelPlan *plan; /* A `WebSocketPlan`; NULL: the exchange has no such connection. */
    int fd;
} BareConnection;

typedef struct Exchange {
    PyObject *connection, *context, *upstream, *session;
    Facts facts;
    Stream stream;
    BackendStream backend;
    Waiting waiting;
    BareConnection bare;
    PyObject *claim;          /* The `AwaitedClaim` of its request or its response; or NULL. */
    double claimed_at, pin_s; /* When that began, and how long earlier ones have taken. */
    int has_learned;          /* The session that its response begins has been claimed. */
    int is_paused_for_claim;
    int awaits_first_event; /* That event may issue a session id. */
    double asked_at, answered_at;
    double received_at;        /* As `RequestState.received_at`. */
    double queue_s, connect_s; /* The waits that are over. */
    double progress_at;        /* When a piece of the request last arrived, or a stall eased. */
    double renew_at;           /* By when its session has to be renewed. */
    unsigned long batch;
    int client_fd, upstream_fd; /* The latter is -1 without an `upstream`. */
    int is_last;                /* It is the last request on its connection. */
    int is_head, opens_websocket;
    int is_answering; /* The head of the response has gone to the client. */
    int is_overdue;   /* It has been counted as a request that keeps its client waiting. */
    int has_lasted;   /* A check of its time-outs has found it at a backend. */
    int is_buffered;  /* Python reads the response ahead of a slow client. */
    Stall stall;
    PyObject *compressor; /* The `CompressedResponse` of a body in several pieces; or NULL. */
    Response response;
    size_t body_bytes; /* How much of the request's body has arrived. */
    Rest rest;         /* What is still to come of the request's body. */
    char *head;        /* The head of the request, as HTTP/1.1. */
    size_t head_bytes, room_bytes;
    struct Exchange *next,
        *previous;            /* The other exchanges of the client; or the next unused one. */
    struct Exchange *sibling; /* The next earlier exchange on the backend's connection. */
} Exchange;

typedef struct {
    PyObject_HEAD
    int epoll_fd;
    PyObject *reactor, *clock, *handlers, *changed;
    PyObject *now, *nothing, *no_bytes, *failed;
    PyObject *writers; /* The HTTP/2 connections to which frames have been added in this batch. */
    double now_s;
    PyObject *after_batch, *ready_tasks; /* The work that waits for `serve` to return. */
    double clock_offset_s; /* See `direct_poll.clock_offset_s`; NaN stands for None. */
    unsigned long batch;
    int is_synced;      /* The reactor knows the batch and its time: a handler has been called. */
    int has_other_work; /* Tasks, or work that takes turns, wait for the end of this batch. */
    int ready, next, ends;
    /* By descriptor: the latest exchange of a client's, or of a backend's. */
    Exchange **exchanges;
    size_t room;
    Exchange *unused;
    int stalled_exchanges;
    struct epoll_event *events;
    Buffer frames;     /* The start of a frame that an earlier read has brought, and `in`. */
    char *in;          /* What has been read: the last READ_BYTES of `frames`. */
    char *datagrams;   /* Room for one read of a UDP listener; NULL until it is needed. */
    Buffer out;        /* What is to be sent, as HTTP/1.1. */
    Buffer translated; /* A request of HTTP/2 as HTTP/1.1, or a body without its framing. */
    Buffer strings;    /* The unpacked strings of a header block, or an encoded block. */
    Buffer key;        /* The load-balancer cookies of a request. */
    Scratch scratch;
    /* For backends that speak HTTP/2. */
    Buffer backend_frames, backend_strings;
    Buffer content; /* A piece of a body between its frames and its text, or trailers. */
} FastPath;

/* Returns the room for a head that has grown by a blank behind each `;` of a Cookie, and by the
 * steps of its plan, and for a read of its body. */
static inline size_t
out_bytes(void)
{
    return 3 * READ_BYTES;
}

/* Returns a writer for bytes that are then treated as if they had been read. */
static inline Writer
input_writer(FastPath *self)
{
    return writer_at(self->in, READ_BYTES);
}

/* Allocates the buffers, each on its own so that AddressSanitizer sees an overrun; -1 with an
 * exception. */
int make_buffers(FastPath *self);

/* Frees the buffers, also after `make_buffers` has failed. */
void free_buffers(FastPath *self);

static inline Exchange *
exchange_at(FastPath *self, long fd)
{
    return (size_t)fd < self->room ? self->exchanges[fd] : NULL;
}

/* Returns the memory for an exchange at these descriptors, with a copy of `head`; NULL if there is
 * none. The caller owns it, even while Python runs, until `new_exchange` or `recycle_exchange`. */
Exchange *reserve_exchange(FastPath *self, int client_fd, int upstream_fd, Span head);

/* Keeps the memory of `exchange`, which may be NULL, for a later reservation. */
void recycle_exchange(FastPath *self, Exchange *exchange);

/* Puts a reserved `exchange` in flight, and returns it. This cannot fail. */
Exchange *new_exchange(FastPath *self, Exchange *exchange, int client_fd);

/* Gives `exchange` its backend's connection, and the reference to that. */
void attach_upstream(FastPath *self, Exchange *exchange, PyObject *upstream, int upstream_fd);

/* Takes `exchange` off its connections, releases its objects, and keeps its memory for the next
 * one.
 */
void release_exchange(FastPath *self, Exchange *exchange);

/* Tells the reactor of the batch, before any code of Python runs that may use it; -1 with an
 * exception. */
int sync_reactor(FastPath *self);

/* Calls a method that may use the reactor; -1 with an exception. A tuple stands for several
 * arguments. */
int call(FastPath *self, PyObject *object, const char *method, PyObject *argument);

/* Does as `call`, with bytes as the argument. */
int call_with_bytes(FastPath *self, PyObject *object, const char *method, Span bytes);

/* Returns for how long the backend keeps the connection idle after `response`. */
double idle_s_max(const Response *response);

static inline int
is_sent(const Exchange *exchange)
{
    return exchange->waiting.held.at == NULL;
}

static inline int
is_stalled(const Exchange *exchange)
{
    return exchange->stall.memory != NULL;
}

/* The events for which the sockets of an exchange are watched unless it is stalled. */
#define READABLE (EPOLLIN | EPOLLRDHUP)

/* Watches a socket of an exchange for `events`; -1 with an exception. */
int watch_for(FastPath *self, int fd, uint32_t events);

/* Watches the client of a stalled exchange of HTTP/1.1; -1 with an exception. */
int watch_stalled_client(FastPath *self, const Exchange *exchange);

/* Drops what `exchange` has kept, and reads its sockets again; -1 with an exception. */
int end_stall(FastPath *self, Exchange *exchange);

/* Returns whether the body of the request may grow by `size` without Python. */
static inline int
takes_body(const Exchange *exchange, size_t size)
{
    return exchange->body_bytes + size <= exchange->facts.body_bytes_max;
}

/* Returns the body of a request that is not sent yet, as far as it has come. */
static inline Span
held_body(const Exchange *exchange)
{
    assert(!is_sent(exchange));
    return without_first(exchange->waiting.held,
                         exchange->waiting.held.size - exchange->body_bytes);
}

/* Makes the `upstream` for a `bare` connection, if `exchange` has one; -1 with an exception. */
int make_upstream(FastPath *self, Exchange *exchange);

/* Ends `exchange` and lets Python continue with it; -1 with an exception. `unsent` is for the
 * backend, or for the client once the response has begun. */
int resume_python_with(FastPath *self, Exchange *exchange, Span unsent);

/* Does as `resume_python_with`, with only the bytes of a stall unsent. */
int resume_python(FastPath *self, Exchange *exchange);

/* Lets Python continue with all exchanges of the connection at `fd`; -1 with an exception. */
int resume_python_with_all(FastPath *self, long fd);
