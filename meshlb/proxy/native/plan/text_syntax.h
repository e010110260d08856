/* Reads the parts of a valid head that plans ask for, and escapes texts for logs.
 *
 * This file knows bytes alone, and nothing of Python.
 */

#pragma once

#include "../span.h"
#include "../writer.h"

/* The most bytes that a byte becomes in `write_json` or `write_combined`. */
#define ESCAPED_BYTES_MAX 6
static_assert(ESCAPED_BYTES_MAX >= sizeof("\\u00ff") - 1, "the longest escape must fit");

/* Returns whether `text` contains `lower`, in whatever case. */
int contains_in_lower_case(Span text, Span lower);

/* Returns whether `fields.hyphenated` makes `lower` of `name`. */
int equals_hyphenated(Span name, Span lower);

static inline Span
request_line(Span head)
{
    return before(head, '\r');
}

static inline Span
method_of(Span head)
{
    return before(head, ' ');
}

static inline Span
target_of(Span head)
{
    return before(without_first(head, method_of(head).size + 1), ' ');
}

/* Takes `*lines` up to the next field called `lower`, and returns its value; absent at the end. */
Span next_value(Span *lines, Span lower);

/* Does as `fields.field_value`. Here and below, `room` is empty. The caller has to check
 * it for an overflow, because an absent result does not mean then that the head lacks the value. */
Span field_value(Span head, Span lower, Writer *room);

/* Returns the lines whose names begin with `lower`, with a zero byte between them. */
Span lines_from(Span head, Span lower, Writer *room);

/* Finds the value of the Cookie field, which may be absent; 0 if there are several. */
int find_cookies(Span head, Span *cookies);

/* Returns the values of the `cookies` called `name`, with a semicolon between them. */
Span cookie_values(Span cookies, Span name, Writer *room);

/* Returns whether two cookies of a request may have the same name. */
int may_repeat_cookie(Span head);

/* Returns the pairs of the query that are called `name`; if that is absent, those whose names have
 * an escape. */
Span parameters(Span target, Span name, Writer *room);

/* Returns the first value behind `start` in `path` that is not empty. */
Span path_parameter(Span path, Span start);

/* Does as `place.host_of`, for a name. */
Span host_of(Span authority, Writer *room);

extern const char LOWER_DIGITS[];

/* Appends `bytes` to `room` as hex digits, and returns all that `room` has. */
Span in_hex(Span bytes, Writer *room);

/* Returns `number` with at least `digits_min` digits. */
Span in_decimal(unsigned long long number, int digits_min, Writer *room);

/* Does as `paths.compared_path`; absent if `path` has `//`, dot segments or a stray `%`, or
 * does not fit. */
Span plain_path(Span path, Buffer room);

/* Does as `paths.is_ambiguous`, for the result of `plain_path`. */
int is_ambiguous(Span path);

/* Does as `json.dumps` for the Latin-1 `text`, which has no byte with a short escape such as LF. */
void write_json(Writer *to, Span text);

/* Does as `access_line.escaped`. */
void write_combined(Writer *to, Span text);

/* Does as `Forwarding.facts` for the `lines` of a client that is not a proxy. */
void write_client(Writer *to, Span address, int is_secure, Span authority);

/* Returns a `message` of HTTP/1.1, which may be invalid, without its request for `100 Continue`;
 * absent if it has none in the usual spelling, or does not fit. */
Span without_expectation(Span message, Buffer room);

/* Returns the value of the Host field. */
Span authority_of(Span head);

static inline Span
accepted_codings(Span head, Writer *room)
{
    return field_value(head, TEXT("accept-encoding"), room);
}

/* Writes the first ETag of `lines`, if there is one, as a line with a weak one. */
void write_weak_tag(Writer *to, Span lines);

static inline Span
stated_request_id(Span head, Writer *room)
{
    return field_value(head, TEXT("x-request-id"), room);
}

static inline Span
content_type_of(Span head, Writer *room)
{
    return field_value(head, TEXT("content-type"), room);
}

static inline int
has_content_encoding(Span head)
{
    Span lines = behind(head, '\n');
    return next_value(&lines, TEXT("content-encoding")).at != NULL;
}

/* Takes `*lines` up to the next Set-Cookie, and returns its value; absent at the end. */
static inline Span
next_set_cookie(Span *lines)
{
    return next_value(lines, TEXT("set-cookie"));
}

static inline int
is_get(Span head)
{
    return begins_with(head, TEXT("GET "));
}
