/* Reads ordinary requests and responses of HTTP/1.1, and writes what is forwarded of them.
 *
 * This file knows bytes alone, and nothing of Python. It reads a part of the grammar of
 * `core.protocols`, and writes what that would write; everything else it leaves "for Python".
 */

#pragma once

#include "span.h"
#include "writer.h"

#include <time.h>

/* Limits that Python defines; `import_constants` fetches them. */
typedef struct {
    long fields_max;
    long session_bytes_max;
} HeadLimits;

extern HeadLimits heads;

/* The most Cookie fields of a request; HTTP/1.1 has one, but some proxies and libraries write
 * several. */
#define COOKIE_FIELDS_MAX 8
/* Room for what `write_own_lines` and `end_head` add to a head, apart from the cookies. */
#define ENDING_ROOM 128

/* The kinds of bytes. LOWER is a byte of a token that is not a capital letter. */
enum { TOKEN = 1, VALUE = 2, TARGET = 4, HOST = 8, DIGIT = 16, HEX = 32, SIGN = 64, LOWER = 128 };

extern uint8_t kinds[256];

/* Fills `kinds`. Call this before any other function of this file. */
void fill_kinds(void);

static inline int
is_kind(char c, uint8_t kind)
{
    return kinds[(uint8_t)c] & kind;
}

/* Returns the first byte from `p` on that is not of the kind VALUE. It looks at eight bytes at a
 * time. */
const char *skip_value(const char *p, const char *end);

/* Returns `text` without the spaces and tabs around it. */
Span without_blanks(Span text);

/* Returns whether `name` is `lower`, in whatever case; `lower` has letters and hyphens only. */
int is_named(Span name, const char *lower, size_t size);

#define NAMED(name, text) is_named(name, text, sizeof(text) - 1)
#define BEGINS(name, text) \
    ((name).size >= sizeof(text) - 1 && is_named((Span){(name).at, sizeof(text) - 1}, text, sizeof(text) - 1))

typedef struct {
    Span name, value;
} Field;

/* Returns the field lines of a head that is known to be valid, with the empty line behind them. */
static inline Span
field_lines(Span head)
{
    return without_first(head, (const char *)memchr(head.at, '\n', head.size) + 1 - head.at);
}

/* Takes the next of some valid `lines`; 0 at their end. */
int next_field(Span *lines, Field *field);

/* Writes the line of Content-Length. */
void write_content_length(Writer *to, unsigned long long length);

/* What is still to come of a body. */
typedef struct {
    int is_chunked, is_over;
    size_t left_bytes;  /* Of the body, or of the current chunk with its CRLF; 0 between chunks. */
    int is_until_close; /* It is a response that ends with the backend's connection. */
} Rest;

static inline int
has_length(Rest rest)
{
    return !rest.is_chunked && !rest.is_until_close;
}

/* Reads on in a body; 0: for Python, and then `rest` is as it was. The content of chunks is written
 * to `content`, unless that is NULL. */
int read_body(Rest *rest, const char *p, const char *end, Writer *content);

typedef struct {
    Span host;
    Span cookies[COOKIE_FIELDS_MAX]; /* The values of its Cookie fields. */
    int cookie_count;
    Span lb_cookies; /* The values of the load-balancer cookies, with a semicolon between them. */
    Span body;       /* As much of it as has come. */
    Rest rest;       /* What is to come of the body. */
    int is_repeatable;
    int drops_upgrade; /* The backend does not get its Upgrade field. */
    int opens_websocket;
    int is_last;   /* It is the last request on its connection. */
    int is_http10; /* Its client knows no chunks. nginx asks its backends so by default. */
    int is_head;   /* Its response has no body. */
    Buffer key;    /* Room for `lb_cookies`: `session_bytes_max`. */
} Request;

/* Writes the Cookie fields of `request`, and notes its `lb_cookies`; 0: for Python. */
int write_cookies(Request *request, Span names, Writer *out);

/* Reads a length that Content-Length states; -1: for Python. */
long long read_length(Span value);

/* Reads `chunk`, a request with nothing behind it, whose body may go on. Writes its head to `out`
 * as `RequestHead.line` and `forward` have it, up to what `write_cookies` adds; 0: for Python. */
int read_request(const char *chunk, size_t size, Writer *out, Request *request);

typedef struct {
    int status;
    int idle_s; /* What Keep-Alive states; 0: nothing. */
    int may_begin_login;
    int is_dated;
    int is_coded;      /* As Content-Encoding says. */
    int is_events;     /* Server-Sent Events; unlike `kind`, this outlasts the head. */
    Span kind;         /* The first Content-Type. */
    int closes;        /* The backend closes its connection. */
    size_t body_bytes; /* How many have arrived. */
    Rest rest;
} Response;

/* Returns whether all of a body with a stated length has come with the head. */
static inline int
is_whole(const Response *response)
{
    return response->rest.is_over && has_length(response->rest);
}

/* Does as `cookie.without_replacing`, for the `value` of one of the backend's Set-Cookie fields. */
Span without_replacing(Span own, Span value);

/* Writes what this node adds behind the field `lines` of `response`, at the Unix time `at_s`. */
void write_own_lines(Writer *to, Span lines, Span cookie_lines, const Response *response,
                     time_t at_s);

/* Writes the end of a response's head. `is_last`: the connection ends after the response. */
static inline void
end_head(Writer *to, int is_last)
{
    if (is_last)
        APPEND(to, "Connection: close\r\n");
    APPEND(to, "\r\n");
}

/* Reads `chunk`, a whole head of a response and what has come of its body. Writes the head to `out`
 * as `ResponseHead.line` and `forward` have it; 0: for Python. `has_body`:
 * the request was not HEAD. The head of a body without a length is that of `in_chunks`. */
int read_response(const char *chunk, size_t size, int has_body, Writer *out, Response *response);

/* The lines that ask a backend for a WebSocket; see `RequestHead.upgrade_forward`. */
#define WEBSOCKET_LINES "Connection: Upgrade\r\nUpgrade: websocket\r\n"

/* A response that accepts a WebSocket. */
typedef struct {
    Span protocol; /* As the backend spells it. */
    Span early;    /* The frames behind the head. */
} Switch;

/* Does as `read_response`, for a 101 that accepts a WebSocket. */
int read_switch(const char *chunk, size_t size, Writer *out, Switch *accepted);

/* Writes the end of the head of `accepted`, and its frames; see `switch_protocols` of
 * `Http1Connection`. */
void end_switch(Writer *to, const Switch *accepted);
