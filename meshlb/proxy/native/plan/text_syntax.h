/* Reads parts of an HTTP/1.1 head that has already been validated, such as a field, a cookie or the
 * path, and escapes texts for the access log. This file handles only bytes, and calls no Python
 * code.
 *
 * Several functions take an empty `Writer`, in which they may compose their result. The caller has
 * to check it for an overflow; after one, an absent result does not mean that the head lacks the
 * value.
 */

#pragma once

#include "../span.h"
#include "../writer.h"

/* The most bytes that a byte becomes in `write_json` or `write_log_escaped`. */
#define ESCAPED_BYTES_MAX 6
static_assert(ESCAPED_BYTES_MAX >= sizeof("\\u00ff") - 1, "the longest escape must fit");

/* Returns whether `text`, converted to lower case, contains `lower`. */
int contains_in_lower_case(Span text, Span lower);

/* Returns whether `name` equals `lower` once it is in lower case and all of its punctuation has
 * become hyphens, as in Python's `fields.hyphenated`. So `X_User` equals `x-user`.
 */
int equals_hyphenated(Span name, Span lower);

static inline Span
request_line(Span head)
{
    return before_first(head, '\r');
}

static inline Span
method_of(Span head)
{
    return before_first(head, ' ');
}

static inline Span
target_of(Span head)
{
    return before_first(without_first(head, method_of(head).size + 1), ' ');
}

/* Advances `*lines` past the next field called `lower_name`, and returns its value. The result is
 * absent if there is no further such field.
 */
Span next_field_value(Span *lines, Span lower_name);

/* Returns the value of the field `lower_name`, or an absent span. The values of repeated fields are
 * joined by commas, as in Python's `fields.field_value`.
 */
Span field_value(Span head, Span lower_name, Writer *writer);

/* Returns the field lines whose names begin with `lower_prefix`, separated by zero bytes. */
Span lines_with_name_prefix(Span head, Span lower_prefix, Writer *writer);

/* Returns the field lines that only a trusted proxy may send, separated by zero bytes. */
Span forwarding_lines(Span head, Writer *writer);

/* Sets `*cookies` to the value of the Cookie field, or to an absent span. Returns 1, or 0 if the
 * request has several Cookie fields.
 */
int find_cookies(Span head, Span *cookies);

/* Returns the values of the `cookies` called `name`, separated by semicolons. */
Span cookie_values(Span cookies, Span name, Writer *writer);

/* Returns whether two cookies of a request may have the same name. */
int may_repeat_cookie(Span head);

/* Returns the `name=value` pairs of the query that are called `name`, separated by `&`. If `name`
 * is absent, it returns those whose names have an escape, and so may stand for any name.
 */
Span query_parameters(Span target, Span name, Writer *writer);

/* Returns the first non-empty value that follows `prefix`, such as `;jsessionid=`, in `path`. */
Span path_parameter(Span path, Span prefix);

/* Returns the host name in `authority` in lower case, without a port or final dots. Unlike Python's
 * `host_path.host_of`, it does not handle IPv6 addresses.
 */
Span host_of(Span authority, Writer *writer);

extern const char LOWER_HEX_DIGITS[];

/* Appends `bytes` to `writer` as hex digits, and returns everything that `writer` then has. */
Span format_hex(Span bytes, Writer *writer);

/* Works like `format_hex`, for `number` in decimal, padded with zeros to `digits_min` digits. */
Span format_decimal(unsigned long long number, int digits_min, Writer *writer);

/* Returns `path` as routes compare it, with its percent escapes normalised; see Python's
 * `paths.compared_path`. The result is absent if `path` has `//`, dot segments or a stray `%`, or
 * if it does not fit into `buffer`.
 */
Span normalise_path(Span path, Buffer buffer);

/* Returns whether servers may read a result of `normalise_path` in different ways, because it has a
 * `;` or a backslash, also escaped, or an escaped slash, newline or escape. Python's version is
 * `path_readings.is_ambiguous`.
 */
int is_ambiguous(Span path);

/* Writes the Latin-1 `text` as a JSON string. The output is that of `json.dumps`, provided that
 * `text` has no control character with a short escape, such as LF.
 */
void write_json(Writer *to, Span text);

/* Writes `text` escaped for the Combined Log Format, as Python's `access_line.escaped` does. */
void write_log_escaped(Writer *to, Span text);

/* Writes the X-Forwarded-For, -Proto and -Host lines for a client that is not a trusted proxy.
 * Python makes them in `Forwarding.facts`.
 */
void write_forwarding_fields(Writer *to, Span address, int is_secure, Span authority);

/* Copies an HTTP/1.1 request, which has not been validated, to `buffer` without its line
 * `Expect: 100-continue`. Returns the copy; it is absent if there is no line with exactly that
 * spelling, or if the request does not fit.
 */
Span without_expect_continue(Span message, Buffer buffer);

/* Returns the value of the Host field. */
Span authority_of(Span head);

static inline Span
accepted_codings(Span head, Writer *writer)
{
    return field_value(head, TEXT("accept-encoding"), writer);
}

/* Writes the first ETag of `lines`, if there is one, as a field line with a weak ETag. */
void write_weak_etag(Writer *to, Span lines);

static inline Span
request_id_field_of(Span head, Writer *writer)
{
    return field_value(head, TEXT("x-request-id"), writer);
}

static inline Span
content_type_of(Span head, Writer *writer)
{
    return field_value(head, TEXT("content-type"), writer);
}

static inline int
has_content_encoding(Span head)
{
    Span lines = after_first(head, '\n');
    return next_field_value(&lines, TEXT("content-encoding")).at != NULL;
}

/* Advances `*lines` past the next Set-Cookie field, and returns its value; absent at the end. */
static inline Span
next_set_cookie(Span *lines)
{
    return next_field_value(lines, TEXT("set-cookie"));
}

static inline int
is_get(Span head)
{
    return begins_with(head, TEXT("GET "));
}
