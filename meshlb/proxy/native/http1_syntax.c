/* Parses and rewrites ordinary HTTP/1.1 messages; `http1_syntax.h` describes the public functions.
 *
 * Nothing is rejected here. A message that is invalid, or merely unusual, is left to the Python
 * parser, and most functions say so by returning 0.
 */

#include "http1_syntax.h"

#include <stdio.h>

HeadLimits head_limits;

/* The most digits of a Content-Length; a longer one is left to Python. */
#define CONTENT_LENGTH_DIGITS_MAX 15
static_assert(CONTENT_LENGTH_DIGITS_MAX <= 18, "a length must fit into a long long");
/* The most load-balancer cookies, which this proxy sets for sticky sessions, in a request. Each
 * pool of a host has one or two.
 */
#define LB_COOKIES_MAX 16

/* The size of the shortest request: `GET / HTTP/1.1` and an empty line. */
#define REQUEST_BYTES_MIN 18

uint8_t char_classes[256];

void
init_char_classes(void)
{
    for (int c = 0; c < 256; c++) {
        int is_digit = c >= '0' && c <= '9';
        int is_letter = (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z');
        int is_hex = is_digit || (c >= 'a' && c <= 'f') || (c >= 'A' && c <= 'F');
        uint8_t classes = 0;
        if (is_digit || is_letter || (c && c < 128 && strchr("!#$%&'*+-.^_`|~", c)))
            classes |= is_digit || is_letter ? TOKEN_CHAR : TOKEN_CHAR | TOKEN_PUNCTUATION;
        if (classes & TOKEN_CHAR && !(c >= 'A' && c <= 'Z'))
            classes |= LOWER_TOKEN_CHAR;
        if (c >= 0x20 && c != 0x7f) /* A head with a tab is rare, and is left to Python. */
            classes |= VALUE_CHAR;
        if (c == '!' || c == '"' || (c >= '$' && c <= '~')) /* Visible ASCII, except for '#'. */
            classes |= TARGET_CHAR;
        if (is_digit || is_letter || c == '.' || c == '-' || c == '_')
            classes |= HOST_CHAR;
        char_classes[c] = classes | (is_digit ? DIGIT : 0) | (is_hex ? HEX : 0);
    }
}

inline const char *
skip_value(const char *p, const char *end)
{
    /* Test eight bytes at a time. `ones` has 1 in each byte, and so `ones * n` has n. The
     * expression `(x - ones * n) & ~x & ones * 0x80` is non-zero if a byte of x is less than n. */
    const uint64_t ones = UINT64_MAX / 0xff;
    for (uint64_t word; end - p >= 8; p += 8) {
        memcpy(&word, p, 8);
        uint64_t del_as_zero = word ^ ones * 0x7f; /* This has a zero byte for each DEL. */
        if ((((word - ones * 0x20) & ~word) | ((del_as_zero - ones) & ~del_as_zero)) & ones * 0x80)
            break; /* One of the eight is a control character or DEL. */
    }
    while (p < end && is_in_class(*p, VALUE_CHAR))
        p++;
    return p;
}

static inline int
is_blank(char c)
{
    return c == ' ' || c == '\t';
}

inline Span
without_blanks(Span text)
{
    while (text.size && is_blank(text.at[0]))
        text.at++, text.size--;
    while (text.size && is_blank(text.at[text.size - 1]))
        text.size--;
    return text;
}

inline int
is_named(Span name, const char *lower, size_t size)
{
    if (name.size != size)
        return 0;
    /* Setting the bit 0x20 makes a letter lower-case, and changes neither a digit nor a hyphen. */
    for (size_t i = 0; i < size; i++)
        if ((name.at[i] | 0x20) != lower[i])
            return 0;
    return 1;
}

/* Parses the field line at `*cursor`. Returns 1 and moves past the line; 0 at the empty line that
 * ends the head; or -1 to leave the message to Python.
 */
static inline int
read_field_line(const char **cursor, const char *end, Span *name, Span *value)
{
    const char *p = *cursor;
    if (end - p >= 2 && p[0] == '\r')
        return p[1] == '\n' ? 0 : -1;
    name->at = p;
    while (p < end && is_in_class(*p, TOKEN_CHAR))
        p++;
    name->size = p - name->at;
    if (!name->size || p == end || *p != ':')
        return -1;
    p++;
    value->at = p;
    p = skip_value(p, end);
    value->size = p - value->at;
    if (end - p < 2 || p[0] != '\r' || p[1] != '\n')
        return -1;
    *cursor = p + 2;
    return 1;
}

inline int
next_field(Span *lines, Field *field)
{
    if (lines->size <= 2)
        return 0; /* At most the CRLF of the empty line is left. */
    const char *end = memchr(lines->at, '\r', lines->size),
               *colon = memchr(lines->at, ':', lines->size);
    *field =
        (Field){{lines->at, colon - lines->at}, without_blanks((Span){colon + 1, end - colon - 1})};
    *lines = without_first(*lines, end + 2 - lines->at);
    return 1;
}

void
write_content_length(Writer *to, unsigned long long length)
{
    APPEND(to, "Content-Length: ");
    append_decimal(to, length, 1);
    APPEND(to, "\r\n");
}

/* Moves the next item of the comma-separated `*list` into `*item`, which may be empty. Returns 1,
 * or 0 if no item is left.
 */
static inline int
next_item(Span *list, Span *item)
{
    if (list->at == NULL)
        return 0;
    const char *comma = memchr(list->at, ',', list->size);
    size_t size = comma == NULL ? list->size : (size_t)(comma - list->at);
    *item = without_blanks((Span){list->at, size});
    *list = comma == NULL ? (Span){NULL, 0} : (Span){comma + 1, list->size - size - 1};
    return 1;
}

/* The options of a Connection field, as bit flags. */
enum { CLOSES = 1, KEEPS_ALIVE = 2, UPGRADES = 4 };

/* Adds the options in the Connection `value` to `*options`, and returns 0. Returns -1 for an
 * unknown option: it may name a field that has to be removed, which is left to Python.
 */
static int
read_connection_options(Span value, int *options)
{
    Span item;
    while (next_item(&value, &item))
        if (NAMED(item, "close"))
            *options |= CLOSES;
        else if (NAMED(item, "keep-alive"))
            *options |= KEEPS_ALIVE;
        else if (NAMED(item, "upgrade"))
            *options |= UPGRADES;
        else if (item.size && !NAMED(item, "te") && !is_named(item, "http2-settings", 14))
            return -1;
    return 0;
}

/* Returns whether `scheme` authenticates the whole connection instead of one request, as NTLM does.
 */
static int
is_connection_auth_scheme(Span scheme)
{
    return BEGINS(scheme, "credssp") || BEGINS(scheme, "kerberos") || BEGINS(scheme, "nego") ||
           BEGINS(scheme, "ntlm");
}

/* Parses the bytes of a chunked body from `p` to `end`, and writes their content to `content`
 * unless that is NULL. `*left_bytes` is what remains of the current chunk, including its CRLF.
 *
 * Returns 1 if the body has ended, or 0 if more is to come. Returns -1 to leave the bytes to
 * Python, if they have chunk extensions, trailers, an incomplete line, or anything after the body.
 */
static int
read_chunks(size_t *left_bytes, const char *p, const char *end, Writer *content)
{
    for (;;) {
        if (*left_bytes > 2) { /* The data of a chunk. */
            size_t data_bytes = *left_bytes - 2;
            if (data_bytes > (size_t)(end - p))
                data_bytes = end - p;
            if (content != NULL)
                append(content, (Span){p, data_bytes});
            p += data_bytes;
            *left_bytes -= data_bytes;
        }
        if (p == end)
            return 0;
        if (*left_bytes) { /* The CRLF after the data. */
            if (end - p < 2 || p[0] != '\r' || p[1] != '\n')
                return -1;
            p += 2;
            *left_bytes = 0;
            continue;
        }

        /* The size line of the next chunk, with up to seven hex digits. */
        size_t size = 0;
        const char *digits = p;
        while (p < end && is_in_class(*p, HEX) && p - digits < 7) {
            size = size << 4 | ((*p & 15) + (*p > '9' ? 9 : 0)); /* 'a' and 'A' give 1 + 9. */
            p++;
        }
        if (p == digits || end - p < 2 || p[0] != '\r' || p[1] != '\n')
            return -1;
        p += 2;
        if (!size) /* The last chunk; exactly one empty line has to follow. */
            return end - p == 2 && p[0] == '\r' && p[1] == '\n' ? 1 : -1;
        *left_bytes = size + 2;
    }
}

int
read_body(BodyState *state, const char *p, const char *end, Writer *content)
{
    size_t left_bytes = state->left_bytes;
    int is_complete; /* It is -1 if Python has to read the chunks. */
    if (state->is_close_delimited)
        return 1; /* There is no framing to follow. */
    if (state->is_chunked)
        is_complete = read_chunks(&left_bytes, p, end, content);
    else if ((size_t)(end - p) > left_bytes)
        return 0; /* Something follows the body, such as a pipelined request. */
    else {
        left_bytes -= end - p;
        is_complete = left_bytes == 0;
    }
    if (is_complete < 0 || (content != NULL && content->has_overflowed))
        return 0;
    state->left_bytes = left_bytes;
    state->is_complete = is_complete;
    return 1;
}

/* Returns whether `cookie_name` has the form `name+POOL`. A pool's cookie gets such a suffix if
 * another pool has the cookie called `name`.
 */
static inline int
has_pool_suffix(Span cookie_name, Span name)
{
    return cookie_name.size > name.size && cookie_name.at[name.size] == '+' &&
           begins_with(cookie_name, name);
}

/* Returns the rank of the load-balancer cookie called `cookie_name`, or -1 if that is some other
 * cookie. The ranks give the order of Python's `RequestHead.lb_cookies`: for each of `names`, first
 * the exact name, and then that name with a pool's suffix.
 *
 * `names` has each name twice as a NUL-terminated string, with and without a prefix such as
 * `__Host-` (see `decisions.pack_cookie_names`). A final `=` (`request.SHARED_MARK`) says that the
 * application may use the name too; an exact match then sets `*is_shared`.
 */
static int
lb_cookie_rank(Span cookie_name, Span names, int *is_shared)
{
    for (int rank = 0; names.size; rank += 2) {
        Span full_name = {names.at, strlen(names.at)};
        Span unprefixed = {full_name.at + full_name.size + 1,
                           strlen(full_name.at + full_name.size + 1)};
        names = without_first(names, full_name.size + unprefixed.size + 2);
        int has_shared_mark = unprefixed.size && unprefixed.at[unprefixed.size - 1] == '=';
        full_name.size -= has_shared_mark;
        unprefixed.size -= has_shared_mark;
        if (equals(cookie_name, full_name)) {
            *is_shared = has_shared_mark;
            return rank;
        }
        if (has_pool_suffix(cookie_name, full_name) || has_pool_suffix(cookie_name, unprefixed))
            return rank + 1;
    }
    return -1;
}

/* The load-balancer cookies of a request, sorted by the rank that `lb_cookie_rank` gives them. */
typedef struct {
    struct {
        Span value;
        int rank;
    } items[LB_COOKIES_MAX];
    int count;
} LbCookies;

/* Writes one Cookie field without the load-balancer cookies, and adds those to `found`. A cookie
 * whose name the application shares is forwarded as well. Returns 1, or 0 to leave the request to
 * Python.
 */
static int
write_cookie(Span field, Span names, Writer *out, LbCookies *found)
{
    const char *p = field.at, *end = field.at + field.size;
    char *line_start = out->end;
    int forwarded_count = 0, lb_count = 0;
    APPEND(out, "Cookie: ");
    for (;;) {
        const char *pair_end = memchr(p, ';', end - p);
        if (pair_end == NULL)
            pair_end = end;
        Span pair = without_blanks((Span){p, pair_end - p});
        const char *equals_sign = memchr(pair.at, '=', pair.size);
        if (equals_sign == NULL)
            equals_sign = pair.at + pair.size;
        Span name = without_blanks((Span){pair.at, equals_sign - pair.at});

        int is_shared = 0;
        int rank = lb_cookie_rank(name, names, &is_shared);
        int is_lb_cookie = rank >= 0;
        if (is_lb_cookie) {
            const char *value = equals_sign < pair.at + pair.size ? equals_sign + 1 : equals_sign;
            if (found->count == LB_COOKIES_MAX)
                return 0;
            /* Insert it in the order of ranks. */
            int slot = found->count++;
            for (; slot && found->items[slot - 1].rank > rank; slot--)
                found->items[slot] = found->items[slot - 1];
            found->items[slot].value = without_blanks((Span){value, pair.at + pair.size - value});
            found->items[slot].rank = rank;
        }
        lb_count += is_lb_cookie;
        if (!is_lb_cookie || is_shared) {
            if (forwarded_count++)
                APPEND(out, "; ");
            append(out, pair);
        }
        if (pair_end == end)
            break;
        p = pair_end + 1;
    }

    if (out->has_overflowed)
        return 0;
    if (!forwarded_count) { /* No cookie is left, so take the field back. */
        out->end = line_start;
        return 1;
    }
    /* A field without load-balancer cookies has to be forwarded unchanged. If the loop has changed
     * its spacing, leave the request to Python. */
    Span rewritten = without_first(written_since(out, line_start), TEXT("Cookie: ").size);
    if (!lb_count && !equals(without_blanks(field), rewritten))
        return 0;
    APPEND(out, "\r\n");
    return !out->has_overflowed;
}

int
write_cookies(Request *request, Span names, Writer *out)
{
    Writer joined = writer_of(request->lb_cookies_buffer);
    LbCookies found = {.count = 0};
    for (int i = 0; i < request->cookie_count; i++)
        if (!write_cookie(request->cookies[i], names, out, &found))
            return 0;

    for (int i = 0; i < found.count; i++) {
        Span value = found.items[i].value;
        if (written(&joined).size + value.size + 1 > (size_t)head_limits.session_bytes_max)
            return 0;
        if (i)
            append_byte(&joined, ';');
        append(&joined, value);
    }
    request->lb_cookies = written(&joined);
    return !joined.has_overflowed;
}

/* Returns the length of the method at `p`, including the space after it, or 0 to leave the request
 * to Python. `p` must have at least REQUEST_BYTES_MIN bytes.
 */
static size_t
read_method(const char *p, int *is_idempotent)
{
    static const struct {
        const char *name;
        int is_idempotent;
    } common_methods[] = {{"GET ", 1},    {"POST ", 0}, {"PUT ", 1},    {"PATCH ", 0},
                          {"DELETE ", 1}, {"HEAD ", 1}, {"OPTIONS ", 1}};
    for (size_t i = 0; i < sizeof(common_methods) / sizeof(*common_methods); i++) {
        size_t size = strlen(common_methods[i].name);
        if (!memcmp(p, common_methods[i].name, size)) {
            *is_idempotent = common_methods[i].is_idempotent;
            return size;
        }
    }

    /* Accept any other method in capitals, except CONNECT and TRACE. WebDAV alone has dozens. */
    Span name = {p, 0};
    while (name.size < REQUEST_BYTES_MIN - 2 && p[name.size] >= 'A' && p[name.size] <= 'Z')
        name.size++;
    *is_idempotent = 0;
    int is_special = NAMED(name, "connect") || NAMED(name, "trace");
    return name.size && p[name.size] == ' ' && !is_special ? name.size + 1 : 0;
}

long long
read_content_length(Span value)
{
    long long length = 0;
    value = without_blanks(value);
    if (!value.size || value.size > CONTENT_LENGTH_DIGITS_MAX)
        return -1;
    for (size_t i = 0; i < value.size; i++) {
        if (!is_in_class(value.at[i], DIGIT))
            return -1;
        length = length * 10 + (value.at[i] - '0');
    }
    return length;
}

/* Returns whether an application may mistake the field for Content-Length, Transfer-Encoding or an
 * X-Forwarded field, because it has other punctuation in place of a hyphen. CGI, for example, does
 * not tell `Content_Length` from `Content-Length`; see `hyphenated` in
 * `core.protocols.http.fields`.
 */
static int
is_lookalike_field(Span name)
{
    if ((name.size == 14 && name.at[7] != '-' && BEGINS(name, "content")) ||
        (name.size == 17 && name.at[8] != '-' && BEGINS(name, "transfer")))
        return 1;
    if (name.size < 12 || !is_named((Span){name.at + 2, 9}, "forwarded", 9))
        return 0;
    for (size_t i = 0; i < name.size; i++)
        if (is_in_class(name.at[i], TOKEN_PUNCTUATION) && name.at[i] != '-')
            return 1;
    return 0;
}

/* Returns whether `name` is `lower`, perhaps with other punctuation in place of a hyphen. */
static int
is_spelling_of(Span name, const char *lower)
{
    for (size_t i = 0; i < name.size; i++)
        if (lower[i] == '-' ? !is_in_class(name.at[i], TOKEN_PUNCTUATION)
                            : (name.at[i] | 0x20) != lower[i])
            return 0;
    return lower[name.size] == '\0';
}

/* Returns whether the field is meant only for the hop between a client and its proxy. Python has
 * the same list in `PROXY_FIELDS` of `core.protocols.http.fields`.
 */
static int
is_proxy_hop_field(Span name)
{
    return BEGINS(name, "proxy-") &&
           (is_named(name, "proxy-connection", 16) || is_named(name, "proxy-authenticate", 18) ||
            is_named(name, "proxy-authorization", 19) ||
            is_named(name, "proxy-authentication-info", 25));
}

int
read_request(const char *chunk, size_t size, Writer *out, Request *request)
{
    const char *p = chunk, *end = chunk + size;
    long long length = -1; /* The Content-Length; -1 if there is none. */

    /* The request line. It is forwarded as HTTP/1.1, even if the client speaks HTTP/1.0. */
    if (size < REQUEST_BYTES_MIN)
        return 0;
    p += read_method(p, &request->is_repeatable);
    if (p == chunk || *p != '/')
        return 0;
    request->is_head = !memcmp(chunk, "HEAD ", 5);
    while (p < end && is_in_class(*p, TARGET_CHAR))
        p++;
    if (end - p < 11 || (memcmp(p, " HTTP/1.1\r\n", 11) && memcmp(p, " HTTP/1.0\r\n", 11)))
        return 0;
    request->is_http10 = p[8] == '0';
    append(out, (Span){chunk, p - chunk});
    APPEND(out, " HTTP/1.1\r\n");
    p += 11;

    /* The fields. In this loop, `continue` drops a line (Cookie, TE and the framing are written
     * anew later), `break` goes on to forward it, and `return 0` leaves the request to Python. */
    request->host.at = NULL;
    request->drops_upgrade = request->opens_websocket = request->cookie_count = 0;
    int is_chunked = 0, websocket_version_count = 0, is_version_13 = 0;
    int line_count = 0, line_result, accepts_trailers = 0, connection_options = 0;
    Span name, value, item;
    for (const char *line = p; (line_result = read_field_line(&p, end, &name, &value)) == 1;
         line = p) {
        if (++line_count > head_limits.fields_max || is_lookalike_field(name))
            return 0;
        switch (name.size) {
        case 2:
            if (NAMED(name, "te")) { /* Of its items, only `trailers` is forwarded. */
                while (next_item(&value, &item))
                    accepts_trailers |= NAMED(item, "trailers");
                continue;
            }
            break;
        case 4:
            if (NAMED(name, "host")) {
                /* Accept a single Host field, with a plain name and perhaps a port of up to five
                 * digits.
                 */
                Span host = {value.at, value.size};
                while (host.size && is_blank(host.at[0]))
                    host.at++, host.size--;
                const char *q = host.at, *host_end = host.at + host.size;
                while (q < host_end && is_in_class(*q, HOST_CHAR))
                    q++;
                if (q == host.at || request->host.at != NULL)
                    return 0;
                if (q < host_end && *q == ':')
                    for (q++; q < host_end && q - host.at < 300 && is_in_class(*q, DIGIT); q++)
                        if (host_end - q > 5)
                            return 0;
                if (q != host_end)
                    return 0;
                request->host = host;
            }
            break;
        case 6:
            if (NAMED(name, "expect"))
                return 0;
            if (NAMED(name, "cookie")) {
                if (request->cookie_count == COOKIE_FIELDS_MAX)
                    return 0;
                request->cookies[request->cookie_count++] = value;
                continue;
            }
            break;
        case 7:
            if (NAMED(name, "upgrade")) {
                if (NAMED(without_blanks(value), "websocket"))
                    request->opens_websocket = 1;
                else if (NAMED(without_blanks(value), "h2c"))
                    request->drops_upgrade = 1; /* Java and .NET ask; h2c would bypass the proxy. */
                else
                    return 0;
                continue;
            }
            break;
        case 9:
            /* Here and below are the `CLIENT_ADDRESS_FIELDS` of `core.protocols.http.fields`. */
            if (NAMED(name, "forwarded") || is_spelling_of(name, "x-real-ip") ||
                is_spelling_of(name, "client-ip"))
                continue;
            break;
        case 10:
            if (NAMED(name, "keep-alive"))
                continue;
            if (NAMED(name, "connection")) {
                if (read_connection_options(value, &connection_options) < 0)
                    return 0;
                continue;
            }
            break;
        case 11:
            if (is_spelling_of(name, "x-client-ip"))
                continue;
            break;
        case 12:
            if (NAMED(name, "max-forwards"))
                return 0;
            break;
        case 13:
            if (NAMED(name, "authorization") && is_connection_auth_scheme(without_blanks(value)))
                return 0;
            break;
        case 14:
            if (is_named(name, "http2-settings", 14))
                continue;
            if (NAMED(name, "content-length")) {
                if (length >= 0 || (length = read_content_length(value)) < 0)
                    return 0;
                continue;
            }
            break;
        case 17:
            if (NAMED(name, "transfer-encoding")) {
                if (is_chunked || !NAMED(without_blanks(value), "chunked"))
                    return 0;
                is_chunked = 1;
                continue;
            }
            break;
        case 21:
            if (NAMED(name, "sec-websocket-version")) {
                websocket_version_count++;
                is_version_13 = equals(without_blanks(value), (Span){"13", 2});
            }
            break;
        }
        /* Drop the client's X-Forwarded fields, and those that are meant only for a proxy. */
        if ((BEGINS(name, "x-forwarded-") && name.size > 12) || is_proxy_hop_field(name))
            continue;
        if (NAMED(name, "proxy")) /* A CGI program would get it as HTTP_PROXY. */
            return 0;
        append(out, (Span){line, p - line});
    }

    /* Leave a request to Python if it is malformed, has no Host, or has two kinds of framing. */
    if (line_result < 0 || request->host.at == NULL || (is_chunked && length >= 0))
        return 0;
    /* C handles only the standard WebSocket handshake: a GET of version 13, without a body. */
    if (request->opens_websocket && (memcmp(chunk, "GET ", 4) || !(connection_options & UPGRADES) ||
                                     websocket_version_count != 1 || !is_version_13 ||
                                     request->drops_upgrade || is_chunked || length > 0))
        return 0;
    /* With HTTP/1.0, C handles neither chunks, nor keep-alive, nor upgrades. */
    if (request->is_http10 && (is_chunked || connection_options & KEEPS_ALIVE ||
                               request->opens_websocket || request->drops_upgrade))
        return 0;

    /* The body, which begins after the CRLF of the empty line at `p`. */
    request->is_last = connection_options & CLOSES || request->is_http10;
    request->body = (Span){p + 2, end - p - 2};
    request->body_state =
        (BodyState){.is_chunked = is_chunked, .left_bytes = length < 0 ? 0 : (size_t)length};
    if (!read_body(&request->body_state, p + 2, end, NULL))
        return 0;

    /* Write the framing and TE in their canonical form. */
    if (is_chunked)
        APPEND(out, "Transfer-Encoding: chunked\r\n");
    else if (length >= 0)
        write_content_length(out, length);
    if (accepts_trailers)
        APPEND(out, "TE: trailers\r\nConnection: TE\r\n");
    request->is_repeatable &= length <= 0 && !is_chunked;
    return !out->has_overflowed;
}

/* Returns N from a Keep-Alive value of the form `timeout=N` or `timeout=N, max=M`. Returns 0 for
 * any other form, and for `max=0`, after which the backend accepts no further request.
 */
static int
read_keep_alive_timeout(Span value)
{
    value = without_blanks(value);
    if (value.size < 9 || value.size > 40 || memcmp(value.at, "timeout=", 8))
        return 0;
    const char *p = value.at + 8, *end = value.at + value.size;
    int idle_s = 0, digits = 0;
    for (; p < end && is_in_class(*p, DIGIT); p++, digits++)
        if (digits < 7)
            idle_s = idle_s * 10 + (*p - '0');
    if (digits > 7)
        return 0;
    if (p == end)
        return idle_s;
    if (end - p < 7 || memcmp(p, ", max=", 6) || p[6] == '0')
        return 0;
    for (p += 6; p < end; p++)
        if (!is_in_class(*p, DIGIT))
            return 0;
    return idle_s;
}

/* Writes a Date line for a time in Unix seconds, like `core.protocols.http.response.date_line`. */
static void
write_date(Writer *to, time_t at_s)
{
    static const char days[] = "SunMonTueWedThuFriSat",
                      months[] = "JanFebMarAprMayJunJulAugSepOctNovDec";
    static char line[64];
    static time_t cached_at_s = -1;
    static size_t size;
    /* The line is formatted only once for each second. */
    if (at_s != cached_at_s) {
        struct tm utc;
        gmtime_r(&at_s, &utc);
        size = snprintf(line, sizeof(line), "Date: %.3s, %02d %.3s %04d %02d:%02d:%02d GMT\r\n",
                        days + 3 * utc.tm_wday, utc.tm_mday, months + 3 * utc.tm_mon,
                        utc.tm_year + 1900, utc.tm_hour, utc.tm_min, utc.tm_sec);
        size = Py_MIN(size, sizeof(line));
        cached_at_s = at_s;
    }
    append(to, (Span){line, size});
}

/* Returns whether a field of a response is meant for the proxy, and not for the client. */
static int
is_for_proxy(Span name)
{
    return NAMED(name, "te") || NAMED(name, "upgrade") || is_named(name, "http2-settings", 14) ||
           is_proxy_hop_field(name);
}

/* Returns whether a WWW-Authenticate value may ask for authentication of the whole connection. It
 * may list several challenges, so this looks for such a scheme at every position.
 */
static int
may_ask_for_connection_auth(Span value)
{
    for (; value.size; value.at++, value.size--)
        if (is_connection_auth_scheme(value))
            return 1;
    return 0;
}

/* Parses the status line at `*cursor`, writes it as HTTP/1.1, and moves past it. Returns 1, or 0
 * to leave the response to Python.
 */
static int
copy_status_line(const char **cursor, const char *end, Writer *out, int *status)
{
    const char *p = *cursor;
    if (end - p < 17 || memcmp(p, "HTTP/1.", 7) || (p[7] != '0' && p[7] != '1') || p[8] != ' ')
        return 0;
    for (int i = 9; i < 12; i++)
        if (!is_in_class(p[i], DIGIT))
            return 0;
    *status = (p[9] - '0') * 100 + (p[10] - '0') * 10 + (p[11] - '0');
    APPEND(out, "HTTP/1.1");
    append(out, (Span){p + 8, 4});
    p += 12;
    const char *reason = p;
    if (*p == ' ')
        while (p < end && is_in_class(*p, VALUE_CHAR))
            p++;
    else
        append_byte(out, ' '); /* Some servers omit this space if they send no reason phrase. */
    if (end - p < 2 || p[0] != '\r' || p[1] != '\n')
        return 0;
    *cursor = p + 2;
    append(out, (Span){reason, *cursor - reason});
    return !out->has_overflowed;
}

#define NO_CACHE_LINE "Cache-Control: no-cache=\"Set-Cookie\"\r\n"
static_assert(HEAD_ENDING_BYTES_MAX >= sizeof(NO_CACHE_LINE
                                              "Date: Thu, 01 Jan 1970 00:00:00 GMT\r\n"
                                              "Connection: close\r\n\r\n10000\r\n\r\n"),
              "the lines that end a head must fit, with the framing of a chunk");

Span
without_conflicting_cookie(Span proxy_lines, Span backend_cookie)
{
    const char *first_line_end = memchr(proxy_lines.at, '\n', proxy_lines.size),
               *equals_sign = memchr(proxy_lines.at, '=', proxy_lines.size);
    if (first_line_end == NULL || equals_sign == NULL ||
        first_line_end + 1 == proxy_lines.at + proxy_lines.size)
        return proxy_lines; /* Without a second line, nothing is dropped. */
    /* The name of the first line's cookie, including its `=`. */
    Span name = without_first((Span){proxy_lines.at, equals_sign + 1 - proxy_lines.at},
                              sizeof("Set-Cookie: ") - 1);
    return begins_with(backend_cookie, name)
               ? without_first(proxy_lines, first_line_end + 1 - proxy_lines.at)
               : proxy_lines;
}

/* Writes the proxy's `cookie_lines` after the field `lines` of a response. If a shared cache might
 * store the response, it adds a Cache-Control line that keeps the cache from giving the cookie to
 * other clients, as `ResponseHead.cache_control_for_cookie` does.
 */
static void
write_cookie_lines(Writer *to, Span lines, Span cookie_lines)
{
    int may_be_cached = 0, is_private = 0, is_in_doubt = 0;
    Field field;
    while (next_field(&lines, &field)) {
        if (NAMED(field.name, "set-cookie"))
            cookie_lines = without_conflicting_cookie(cookie_lines, without_blanks(field.value));
        if (NAMED(field.name, "expires") || NAMED(field.name, "last-modified"))
            may_be_cached = 1;
        if (!NAMED(field.name, "cache-control"))
            continue;
        may_be_cached = 1;
        for (Span directive; next_item(&field.value, &directive);) {
            is_in_doubt |= memchr(directive.at, '"', directive.size) != NULL ||
                           NAMED(directive, "must-understand");
            is_private |= NAMED(directive, "private") || NAMED(directive, "no-store");
        }
    }
    append(to, cookie_lines);
    if (may_be_cached && (is_in_doubt || !is_private))
        APPEND(to, NO_CACHE_LINE);
}

void
write_added_fields(Writer *to, Span lines, Span cookie_lines, const Response *response, time_t at_s)
{
    if (cookie_lines.size)
        write_cookie_lines(to, lines, cookie_lines);
    if (!response->has_date)
        write_date(to, at_s);
}

int
read_response(const char *chunk, size_t size, int has_body, Writer *out, Response *response)
{
    const char *p = chunk, *end = chunk + size;
    int status, line_count = 0, line_result;
    int is_chunked = 0, connection_options = 0, content_type_count = 0;
    /* Python handles interim responses, and a 426, whose Upgrade field has to be forwarded. */
    if (!copy_status_line(&p, end, out, &status) || status < 200 || status == 426)
        return 0;
    response->status = status;
    response->idle_s = response->has_date = response->has_content_encoding = 0;
    response->content_type = (Span){"", 0};
    response->may_begin_login = (status >= 301 && status <= 303) || status == 307 || status == 308;

    /* The fields. In this loop, `continue` drops a line (the framing is written anew later),
     * `break` goes on to forward it, and `return 0` leaves the response to Python. */
    long long length = -1; /* The Content-Length; -1 if there is none. */
    Span name, value;
    for (const char *line = p; (line_result = read_field_line(&p, end, &name, &value)) == 1;
         line = p) {
        if (++line_count > head_limits.fields_max)
            return 0;
        switch (name.size) {
        case 4:
            response->has_date |= NAMED(name, "date");
            break;
        case 10:
            if (NAMED(name, "connection")) {
                if (read_connection_options(value, &connection_options) < 0)
                    return 0;
                continue;
            }
            if (NAMED(name, "keep-alive")) {
                /* Python handles a second Keep-Alive field, an unusual one, and a time-out that
                 * leaves no time to reuse the connection.
                 */
                int idle_s = response->idle_s ? 0 : read_keep_alive_timeout(value);
                if (idle_s < 2)
                    return 0;
                response->idle_s = idle_s;
                continue;
            }
            if (NAMED(name, "set-cookie"))
                response->may_begin_login = 1;
            break;
        case 12:
            if (NAMED(name, "content-type") && !content_type_count++)
                response->content_type = without_blanks(value);
            break;
        case 14:
            if (NAMED(name, "content-length")) {
                if (length >= 0 || (length = read_content_length(value)) < 0)
                    return 0;
                continue;
            }
            break;
        case 16:
            if (NAMED(name, "www-authenticate") && may_ask_for_connection_auth(value))
                return 0;
            response->has_content_encoding |= NAMED(name, "content-encoding");
            break;
        case 17:
            if (NAMED(name, "transfer-encoding")) {
                if (is_chunked || !NAMED(without_blanks(value), "chunked"))
                    return 0;
                is_chunked = 1;
                continue;
            }
            break;
        case 18:
            if (NAMED(name, "proxy-authenticate"))
                return 0;
            break;
        }
        if (!is_for_proxy(name))
            append(out, (Span){line, p - line});
    }

    /* Leave a response to Python if it is malformed, or has two kinds of framing. */
    if (line_result < 0 || (is_chunked && length >= 0))
        return 0;

    /* The body, which begins after the CRLF of the empty line. */
    p += 2;
    if (status == 204 || status == 304) {
        if (is_chunked || (status == 204 && length > 0))
            return 0; /* These statuses have no body, yet the fields announce one. */
        has_body = 0;
    }
    response->body_state = (BodyState){.is_chunked = has_body && is_chunked,
                                       .left_bytes = has_body && length >= 0 ? (size_t)length : 0,
                                       .is_close_delimited = has_body && !is_chunked && length < 0};
    response->closes_connection =
        connection_options & CLOSES || response->body_state.is_close_delimited;
    if (chunk[7] == '0') /* An HTTP/1.0 connection is reused only with keep-alive and no chunks. */
        response->closes_connection |=
            !(connection_options & KEEPS_ALIVE) || response->body_state.is_chunked;
    response->body_bytes = end - p;
    if (!read_body(&response->body_state, p, end, NULL))
        return 0;

    /* Write the framing. A body that ends when the backend closes is forwarded in chunks. */
    if (is_chunked || response->body_state.is_close_delimited)
        APPEND(out, "Transfer-Encoding: chunked\r\n");
    else if (length >= 0 && status != 204)
        write_content_length(out, length);
    return !out->has_overflowed;
}

int
read_upgrade_response(const char *chunk, size_t size, Writer *out, UpgradeResponse *accepted)
{
    const char *p = chunk, *end = chunk + size;
    int status, line_count = 0, line_result, connection_options = 0;
    if (!copy_status_line(&p, end, out, &status) || status != 101)
        return 0;
    accepted->protocol = (Span){NULL, 0};
    Span name, value;
    /* Connection and Upgrade are not copied here, because `end_upgrade_response` writes them. The
     * framing and the other hop-by-hop fields are dropped.
     */
    for (const char *line = p; (line_result = read_field_line(&p, end, &name, &value)) == 1;
         line = p) {
        if (++line_count > head_limits.fields_max)
            return 0;
        if (NAMED(name, "upgrade")) {
            if (accepted->protocol.at != NULL || !NAMED(without_blanks(value), "websocket"))
                return 0;
            accepted->protocol = without_blanks(value);
        }
        else if (NAMED(name, "connection")) {
            if (read_connection_options(value, &connection_options) < 0)
                return 0;
        }
        else if (!is_for_proxy(name) && !NAMED(name, "keep-alive") &&
                 !NAMED(name, "content-length") && !NAMED(name, "transfer-encoding"))
            append(out, (Span){line, p - line});
    }
    if (line_result < 0 || accepted->protocol.at == NULL)
        return 0;
    accepted->early_frames = (Span){p + 2, end - p - 2};
    return !out->has_overflowed;
}

void
end_upgrade_response(Writer *to, const UpgradeResponse *accepted)
{
    APPEND(to, "Connection: Upgrade\r\nUpgrade: ");
    append(to, accepted->protocol);
    APPEND(to, "\r\n\r\n");
    append(to, accepted->early_frames);
}
