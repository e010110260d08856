/* Parses ordinary HTTP/1.1 requests and responses, and writes the form in which they are forwarded.
 *
 * This file handles only bytes, and calls no Python code. It accepts a subset of the grammar of
 * `core.protocols`, and writes the same output as that does. It rejects nothing: a message outside
 * the subset is left to Python, which the functions report by returning 0 unless they say
 * otherwise.
 */

#pragma once

#include "span.h"
#include "writer.h"

#include <time.h>

/* The limits on a message head, which Python defines; `import_constants` fetches them. */
typedef struct {
    long fields_max;        /* The most field lines. */
    long session_bytes_max; /* The largest total size of the load-balancer cookies' values. */
} HeadLimits;

extern HeadLimits head_limits;

/* The most Cookie fields in a request. HTTP/1.1 allows one, but some proxies and libraries send
 * several.
 */
#define COOKIE_FIELDS_MAX 8
/* The space for the lines that `write_added_fields` and `end_head` add to a response head, apart
 * from the cookies.
 */
#define HEAD_ENDING_BYTES_MAX 128

/* The character classes, as bit flags. */
enum {
    TOKEN_CHAR = 1,  /* Allowed in a token, such as a field name. */
    VALUE_CHAR = 2,  /* Allowed in a field value; a tab is not included. */
    TARGET_CHAR = 4, /* Allowed in a request target. */
    HOST_CHAR = 8,   /* Allowed in a plain host name. */
    DIGIT = 16,
    HEX = 32,
    TOKEN_PUNCTUATION = 64, /* Allowed in a token, but neither a letter nor a digit. */
    LOWER_TOKEN_CHAR = 128  /* Allowed in a token, and not a capital letter. */
};

/* The character classes of each byte value. */
extern uint8_t char_classes[256];

/* Fills `char_classes`. Call this before any other function of this file. */
void init_char_classes(void);

static inline int
is_in_class(char c, uint8_t classes)
{
    return char_classes[(uint8_t)c] & classes;
}

/* Returns a pointer to the first byte from `p` on that is not allowed in a field value, or `end`.
 */
const char *skip_value(const char *p, const char *end);

/* Returns `text` without the spaces and tabs around it. */
Span without_blanks(Span text);

/* Returns whether the token `name` equals `lower`, ignoring case. `lower` has `size` bytes, which
 * are lower-case letters, digits or hyphens.
 */
int is_named(Span name, const char *lower, size_t size);

/* Whether `name` equals a lower-case literal, or begins with one, ignoring case. */
#define NAMED(name, text) is_named(name, text, sizeof(text) - 1)
#define BEGINS(name, text) \
    ((name).size >= sizeof(text) - 1 && \
     is_named((Span){(name).at, sizeof(text) - 1}, text, sizeof(text) - 1))

typedef struct {
    Span name, value;
} Field;

/* Returns the field lines of a head that is known to be valid, including the final empty line. */
static inline Span
field_lines(Span head)
{
    return without_first(head, (const char *)memchr(head.at, '\n', head.size) + 1 - head.at);
}

/* Moves the first of `*lines`, which must be valid, into `*field`. Returns 1, or 0 at their end. */
int next_field(Span *lines, Field *field);

/* Writes a Content-Length line. */
void write_content_length(Writer *to, unsigned long long length);

/* How a message body is framed, and how much of it is still to come. */
typedef struct {
    int is_chunked;
    int is_complete; /* All of the body has arrived. */
    /* The bytes that are left of the body, or of the current chunk with its CRLF. It is 0 between
     * two chunks. */
    size_t left_bytes;
    int is_close_delimited; /* It is a response body that ends when the backend closes. */
} BodyState;

/* Returns whether the size of the body is known in advance. */
static inline int
has_length(BodyState state)
{
    return !state.is_chunked && !state.is_close_delimited;
}

/* Advances `*state` over the body bytes from `p` to `end`, and writes the content of chunks to
 * `content` unless that is NULL. Returns 1, or 0 if Python has to read the bytes; then `*state` is
 * unchanged.
 */
int read_body(BodyState *state, const char *p, const char *end, Writer *content);

/* A parsed request. The load-balancer cookies are those that this proxy sets for sticky sessions.
 */
typedef struct {
    Span host;
    Span cookies[COOKIE_FIELDS_MAX]; /* The values of its Cookie fields. */
    int cookie_count;
    Span lb_cookies;      /* The values of the load-balancer cookies, separated by semicolons. */
    Span body;            /* The part of the body that has come with the head. */
    BodyState body_state; /* How much of the body is still to come. */
    int is_repeatable;    /* It is idempotent and has no body, so it may be sent again. */
    int drops_upgrade;    /* It asks for h2c, and that Upgrade field is not forwarded. */
    int opens_websocket;
    int is_last;   /* The client's connection ends after this request. */
    int is_http10; /* Its client knows no chunks. By default, nginx uses HTTP/1.0 to backends. */
    int is_head;   /* Its method is HEAD, so the response has no body. */
    Buffer lb_cookies_buffer; /* The memory for `lb_cookies`, of `session_bytes_max` bytes. */
} Request;

/* Writes the Cookie fields of `request` without the load-balancer cookies, whose values it collects
 * in `request->lb_cookies`. `names` has the names of those cookies, packed by
 * `decisions.pack_cookie_names`. Returns 1, or 0 to leave the request to Python.
 */
int write_cookies(Request *request, Span names, Writer *out);

/* Returns the number in a Content-Length value, or -1 to leave the message to Python. */
long long read_content_length(Span value);

/* Parses `chunk`, which has the complete head of a request and perhaps the start of its body, but
 * nothing after that request. Returns 1, or 0 to leave the request to Python.
 *
 * It writes the request line and the fields for the backend to `out`, as Python's
 * `RequestHead.line` and `lines_to_forward` have them. The Cookie fields are left for
 * `write_cookies`.
 */
int read_request(const char *chunk, size_t size, Writer *out, Request *request);

/* A parsed response. */
typedef struct {
    int status;
    int idle_s; /* The time-out in its Keep-Alive field; 0 if there is none. */
    /* It is a redirect, or sets a cookie, so the load-balancer cookie may have to be renewed. */
    int may_begin_login;
    int has_date;             /* It has a Date field. */
    int has_content_encoding; /* It has a Content-Encoding field. */
    int is_event_stream;      /* It is a stream of Server-Sent Events. */
    Span content_type;     /* Its first Content-Type; valid only while the head is being handled. */
    int closes_connection; /* The backend's connection cannot be reused after it. */
    size_t body_bytes;     /* How much of the body has arrived. */
    BodyState body_state;
} Response;

/* Returns whether all of a body with a stated length has come with the head. */
static inline int
has_complete_sized_body(const Response *response)
{
    return response->body_state.is_complete && has_length(response->body_state);
}

/* Returns the proxy's Set-Cookie lines, `proxy_lines`, without the one that would replace a cookie
 * of the backend; `backend_cookie` is the value of one of the backend's Set-Cookie fields.
 *
 * As in `cookie.drop_conflicting_line`, only the first line can be dropped, and only if another one
 * follows.
 */
Span without_conflicting_cookie(Span proxy_lines, Span backend_cookie);

/* Writes the lines that this proxy adds after the field `lines` of `response`: its `cookie_lines`,
 * with a Cache-Control line if they need one, and a missing Date for the Unix time `at_s`.
 */
void write_added_fields(Writer *to, Span lines, Span cookie_lines, const Response *response,
                        time_t at_s);

/* Writes the end of a response head. `is_last` says that the connection ends after the response. */
static inline void
end_head(Writer *to, int is_last)
{
    if (is_last)
        APPEND(to, "Connection: close\r\n");
    APPEND(to, "\r\n");
}

/* Parses `chunk`, which has the complete head of a response and perhaps the start of its body.
 * `has_body` is false if the request's method was HEAD. Returns 1, or 0 to leave the response to
 * Python.
 *
 * It writes the status line and the fields for the client to `out`, as Python's `ResponseHead.line`
 * and `lines_to_forward` have them. A body that ends when the backend closes is announced as
 * chunked, as in `chunked_copy`.
 */
int read_response(const char *chunk, size_t size, int has_body, Writer *out, Response *response);

/* The lines that ask a backend for a WebSocket; see `RequestHead.upgrade_lines`. */
#define WEBSOCKET_LINES "Connection: Upgrade\r\nUpgrade: websocket\r\n"

/* A 101 response that accepts a WebSocket. */
typedef struct {
    Span protocol;     /* The value of Upgrade, as the backend spells it. */
    Span early_frames; /* The WebSocket frames that have come with the head. */
} UpgradeResponse;

/* Works like `read_response`, for a 101 that accepts a WebSocket. */
int read_upgrade_response(const char *chunk, size_t size, Writer *out, UpgradeResponse *accepted);

/* Writes the last lines of the head of `accepted`, and the frames that have come with it. Python
 * does this in `Http1Connection.switch_protocols`.
 */
void end_upgrade_response(Writer *to, const UpgradeResponse *accepted);
