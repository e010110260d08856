#include "http1_syntax.h"

#include <stdio.h>

HeadLimits heads;

/* The most digits of a length; longer ones are for Python. */
#define LENGTH_DIGITS 15
static_assert(LENGTH_DIGITS <= 18, "a length must fit into a long long");
/* The most cookies of a request that identify sessions: each pool of a host has one or two. */
#define COOKIES_MAX 16

/* The size of the shortest request line with an empty line. */
#define REQUEST_BYTES_MIN 18

uint8_t kinds[256];

void
fill_kinds(void)
{
    for (int c = 0; c < 256; c++) {
        int is_digit = c >= '0' && c <= '9';
        int is_letter = (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z');
        int is_hex = is_digit || (c >= 'a' && c <= 'f') || (c >= 'A' && c <= 'F');
        uint8_t kind = 0;
        if (is_digit || is_letter || (c && c < 128 && strchr("!#$%&'*+-.^_`|~", c)))
            kind |= is_digit || is_letter ? TOKEN : TOKEN | SIGN;
        if (kind & TOKEN && !(c >= 'A' && c <= 'Z'))
            kind |= LOWER;
        if (c >= 0x20 && c != 0x7f) /* Heads with a tab are rare, and for Python. */
            kind |= VALUE;
        if (c == '!' || c == '"' || (c >= '$' && c <= '~'))
            kind |= TARGET;
        if (is_digit || is_letter || c == '.' || c == '-' || c == '_')
            kind |= HOST;
        kinds[c] = kind | (is_digit ? DIGIT : 0) | (is_hex ? HEX : 0);
    }
}

inline const char *
skip_value(const char *p, const char *end)
{
    const uint64_t ones = UINT64_MAX / 0xff;
    for (uint64_t word; end - p >= 8; p += 8) {
        memcpy(&word, p, 8);
        uint64_t is_delete = word ^ ones * 0x7f; /* It has a zero byte for each DEL. */
        if ((((word - ones * 0x20) & ~word) | ((is_delete - ones) & ~is_delete)) & ones * 0x80)
            break;
    }
    while (p < end && is_kind(*p, VALUE))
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
    for (size_t i = 0; i < size; i++)
        if ((name.at[i] | 0x20) != lower[i])
            return 0;
    return 1;
}

/* Reads the field line at `*at`; 1, and `*at` behind it; 0 at the empty line; -1: for Python. */
static inline int
read_line(const char **at, const char *end, Span *name, Span *value)
{
    const char *p = *at;
    if (end - p >= 2 && p[0] == '\r')
        return p[1] == '\n' ? 0 : -1;
    name->at = p;
    while (p < end && is_kind(*p, TOKEN))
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
    *at = p + 2;
    return 1;
}

inline int
next_field(Span *lines, Field *field)
{
    if (lines->size <= 2)
        return 0;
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

/* Takes the next item, which may be empty, of the comma-separated `list`; 0 at its end. */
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

enum { CLOSES = 1, KEEPS_ALIVE = 2, UPGRADES = 4 };

/* Notes in `options` what Connection says; -1: for Python, as it may name a field. */
static int
read_options(Span value, int *options)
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

/* Returns whether a login of this kind belongs to its connection. */
static int
logs_in(Span scheme)
{
    return BEGINS(scheme, "credssp") || BEGINS(scheme, "kerberos") || BEGINS(scheme, "nego") ||
           BEGINS(scheme, "ntlm");
}

/* Reads on in a chunked body. 1: it has ended; 0: more is to come; -1: for Python, as there are
 * extensions, trailers, something behind the end, or a part of a line. */
static int
read_chunks(size_t *left_bytes, const char *p, const char *end, Writer *content)
{
    for (;;) {
        if (*left_bytes > 2) {
            size_t taken = *left_bytes - 2;
            if (taken > (size_t)(end - p))
                taken = end - p;
            if (content != NULL)
                append(content, (Span){p, taken});
            p += taken;
            *left_bytes -= taken;
        }
        if (p == end)
            return 0;
        if (*left_bytes) {
            if (end - p < 2 || p[0] != '\r' || p[1] != '\n')
                return -1;
            p += 2;
            *left_bytes = 0;
            continue;
        }
        size_t size = 0;
        const char *digits = p;
        while (p < end && is_kind(*p, HEX) && p - digits < 7) {
            size = size << 4 | ((*p & 15) + (*p > '9' ? 9 : 0));
            p++;
        }
        if (p == digits || end - p < 2 || p[0] != '\r' || p[1] != '\n')
            return -1;
        p += 2;
        if (!size)
            return end - p == 2 && p[0] == '\r' && p[1] == '\n' ? 1 : -1;
        *left_bytes = size + 2;
    }
}

int
read_body(Rest *rest, const char *p, const char *end, Writer *content)
{
    size_t left_bytes = rest->left_bytes;
    int is_over;
    if (rest->is_until_close)
        return 1;
    if (rest->is_chunked)
        is_over = read_chunks(&left_bytes, p, end, content);
    else if ((size_t)(end - p) > left_bytes)
        return 0;
    else
        is_over = !(left_bytes -= end - p);
    if (is_over < 0 || (content != NULL && content->has_overflowed))
        return 0;
    rest->left_bytes = left_bytes;
    rest->is_over = is_over;
    return 1;
}

/* Returns whether a cookie is called `name+POOL`, because another pool has the cookie called
 * `name`. */
static inline int
has_pool_suffix(Span key, Span name)
{
    return key.size > name.size && key.at[name.size] == '+' && begins_with(key, name);
}

/* Returns the place of a cookie in the order of `RequestHead.lb_cookies`; -1 if it is not one of
 * them. For `names`, see `decisions.packed_names`; for `is_shared`, `request.SHARED_MARK`. */
static int
place_of(Span key, Span names, int *is_shared)
{
    for (int place = 0; names.size; place += 2) {
        Span whole = {names.at, strlen(names.at)};
        Span plain = {whole.at + whole.size + 1, strlen(whole.at + whole.size + 1)};
        names = without_first(names, whole.size + plain.size + 2);
        int has_mark = plain.size && plain.at[plain.size - 1] == '=';
        whole.size -= has_mark;
        plain.size -= has_mark;
        if (equals(key, whole)) {
            *is_shared = has_mark;
            return place;
        }
        if (has_pool_suffix(key, whole) || has_pool_suffix(key, plain))
            return place + 1;
    }
    return -1;
}

/* The load-balancer cookies of a request, in their order. */
typedef struct {
    struct {
        Span value;
        int place;
    } at[COOKIES_MAX];
    int count;
} Taken;

/* Writes a Cookie field without the load-balancer cookies, and notes those; 0: for Python. */
static int
write_cookie(Span field, Span names, Writer *out, Taken *taken)
{
    const char *p = field.at, *end = field.at + field.size;
    char *begin = out->end;
    int others = 0, ours = 0;
    APPEND(out, "Cookie: ");
    for (;;) {
        const char *stop = memchr(p, ';', end - p);
        if (stop == NULL)
            stop = end;
        Span pair = without_blanks((Span){p, stop - p});
        const char *sign = memchr(pair.at, '=', pair.size);
        if (sign == NULL)
            sign = pair.at + pair.size;
        Span name = without_blanks((Span){pair.at, sign - pair.at});
        int is_shared = 0, place = place_of(name, names, &is_shared), is_ours = place >= 0;
        if (is_ours) {
            const char *value = sign + (sign < pair.at + pair.size);
            if (taken->count == COOKIES_MAX)
                return 0;
            int at = taken->count++;
            for (; at && taken->at[at - 1].place > place; at--)
                taken->at[at] = taken->at[at - 1];
            taken->at[at].value = without_blanks((Span){value, pair.at + pair.size - value});
            taken->at[at].place = place;
        }
        ours += is_ours;
        if (!is_ours || is_shared) {
            if (others++)
                APPEND(out, "; ");
            append(out, pair);
        }
        if (stop == end)
            break;
        p = stop + 1;
    }
    if (out->has_overflowed)
        return 0;
    if (!others) {
        out->end = begin;
        return 1;
    }
    Span kept = without_first(written_since(out, begin), TEXT("Cookie: ").size);
    if (!ours && !equals(without_blanks(field), kept))
        return 0; /* Where nothing is taken out, the field goes on as it came. */
    APPEND(out, "\r\n");
    return !out->has_overflowed;
}

int
write_cookies(Request *request, Span names, Writer *out)
{
    Writer session = writer_of(request->key);
    Taken taken = {.count = 0};
    for (int i = 0; i < request->cookie_count; i++)
        if (!write_cookie(request->cookies[i], names, out, &taken))
            return 0;
    for (int i = 0; i < taken.count; i++) {
        Span value = taken.at[i].value;
        if (written(&session).size + value.size + 1 > (size_t)heads.session_bytes_max)
            return 0;
        if (i)
            append_byte(&session, ';');
        append(&session, value);
    }
    request->lb_cookies = written(&session);
    return !session.has_overflowed;
}

/* Returns the length of the method at `p`, with the blank behind it; 0: for Python. There are at
 * least REQUEST_BYTES_MIN bytes. */
static size_t
read_method(const char *p, int *is_idempotent)
{
    static const struct {
        const char *name;
        int is_idempotent;
    } usual[] = {{"GET ", 1},    {"POST ", 0}, {"PUT ", 1},    {"PATCH ", 0},
                 {"DELETE ", 1}, {"HEAD ", 1}, {"OPTIONS ", 1}};
    for (size_t i = 0; i < sizeof(usual) / sizeof(*usual); i++) {
        size_t size = strlen(usual[i].name);
        if (!memcmp(p, usual[i].name, size)) {
            *is_idempotent = usual[i].is_idempotent;
            return size;
        }
    }
    Span name = {p, 0}; /* WebDAV alone has dozens. */
    while (name.size < REQUEST_BYTES_MIN - 2 && p[name.size] >= 'A' && p[name.size] <= 'Z')
        name.size++;
    *is_idempotent = 0;
    int is_special = NAMED(name, "connect") || NAMED(name, "trace");
    return name.size && p[name.size] == ' ' && !is_special ? name.size + 1 : 0;
}

long long
read_length(Span value)
{
    long long length = 0;
    value = without_blanks(value);
    if (!value.size || value.size > LENGTH_DIGITS)
        return -1;
    for (size_t i = 0; i < value.size; i++) {
        if (!is_kind(value.at[i], DIGIT))
            return -1;
        length = length * 10 + (value.at[i] - '0');
    }
    return length;
}

/* Returns whether an application may take the field for another one that Python looks at; see
 * `hyphenated` of `core.protocols.http.fields`. */
static int
is_disguised(Span name)
{
    if ((name.size == 14 && name.at[7] != '-' && BEGINS(name, "content")) ||
        (name.size == 17 && name.at[8] != '-' && BEGINS(name, "transfer")))
        return 1;
    if (name.size < 12 || !is_named((Span){name.at + 2, 9}, "forwarded", 9))
        return 0;
    for (size_t i = 0; i < name.size; i++)
        if (is_kind(name.at[i], SIGN) && name.at[i] != '-')
            return 1;
    return 0;
}

/* Returns whether `name` matches `PROXY_FIELDS` of `core.protocols.http.fields`. */
static int
is_between_proxies(Span name)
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
    long long length = -1;
    if (size < REQUEST_BYTES_MIN)
        return 0;
    p += read_method(p, &request->is_repeatable);
    if (p == chunk || *p != '/')
        return 0;
    request->is_head = !memcmp(chunk, "HEAD ", 5);
    while (p < end && is_kind(*p, TARGET))
        p++;
    if (end - p < 11 || (memcmp(p, " HTTP/1.1\r\n", 11) && memcmp(p, " HTTP/1.0\r\n", 11)))
        return 0;
    request->is_http10 = p[8] == '0';
    append(out, (Span){chunk, p - chunk});
    APPEND(out, " HTTP/1.1\r\n");
    p += 11;
    request->host.at = NULL;
    request->drops_upgrade = request->opens_websocket = request->cookie_count = 0;
    int is_chunked = 0, versions = 0, is_version_13 = 0;
    int lines = 0, found, takes_trailers = 0, options = 0;
    Span name, value, item;
    for (const char *line = p; (found = read_line(&p, end, &name, &value)) == 1; line = p) {
        if (++lines > heads.fields_max || is_disguised(name))
            return 0;
        switch (name.size) {
        case 2:
            if (NAMED(name, "te")) {
                while (next_item(&value, &item))
                    takes_trailers |= NAMED(item, "trailers");
                continue;
            }
            break;
        case 4:
            if (NAMED(name, "host")) {
                Span host = {value.at, value.size};
                while (host.size && is_blank(host.at[0]))
                    host.at++, host.size--;
                const char *q = host.at, *stop = host.at + host.size;
                while (q < stop && is_kind(*q, HOST))
                    q++;
                if (q == host.at || request->host.at != NULL)
                    return 0;
                if (q < stop && *q == ':')
                    for (q++; q < stop && q - host.at < 300 && is_kind(*q, DIGIT); q++)
                        if (stop - q > 5)
                            return 0;
                if (q != stop)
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
                    request->drops_upgrade = 1; /* Java and .NET ask; see `requested_upgrade`. */
                else
                    return 0;
                continue;
            }
            break;
        case 9:
            if (NAMED(name, "forwarded"))
                continue;
            break;
        case 10:
            if (NAMED(name, "keep-alive"))
                continue;
            if (NAMED(name, "connection")) {
                if (read_options(value, &options) < 0)
                    return 0;
                continue;
            }
            break;
        case 12:
            if (NAMED(name, "max-forwards"))
                return 0;
            break;
        case 13:
            if (NAMED(name, "authorization") && logs_in(without_blanks(value)))
                return 0;
            break;
        case 14:
            if (is_named(name, "http2-settings", 14))
                continue;
            if (NAMED(name, "content-length")) {
                if (length >= 0 || (length = read_length(value)) < 0)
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
                versions++;
                is_version_13 = equals(without_blanks(value), (Span){"13", 2});
            }
            break;
        }
        if ((BEGINS(name, "x-forwarded-") && name.size > 12) || is_between_proxies(name))
            continue;
        if (NAMED(name, "proxy"))
            return 0;
        append(out, (Span){line, p - line});
    }
    if (found < 0 || request->host.at == NULL || (is_chunked && length >= 0))
        return 0;
    if (request->opens_websocket &&
        (memcmp(chunk, "GET ", 4) || !(options & UPGRADES) || versions != 1 || !is_version_13 ||
         request->drops_upgrade || is_chunked || length > 0))
        return 0;
    if (request->is_http10 &&
        (is_chunked || options & KEEPS_ALIVE || request->opens_websocket || request->drops_upgrade))
        return 0;
    request->is_last = options & CLOSES || request->is_http10;
    request->body = (Span){p + 2, end - p - 2};
    request->rest = (Rest){.is_chunked = is_chunked, .left_bytes = length < 0 ? 0 : (size_t)length};
    if (!read_body(&request->rest, p + 2, end, NULL))
        return 0;
    if (is_chunked)
        APPEND(out, "Transfer-Encoding: chunked\r\n");
    else if (length >= 0)
        write_content_length(out, length);
    if (takes_trailers)
        APPEND(out, "TE: trailers\r\nConnection: TE\r\n");
    request->is_repeatable &= length <= 0 && !is_chunked;
    return !out->has_overflowed;
}

/* Reads `timeout=N`, and perhaps `, max=M` behind it; 0 for anything else. */
static int
read_idle(Span value)
{
    value = without_blanks(value);
    if (value.size < 9 || value.size > 40 || memcmp(value.at, "timeout=", 8))
        return 0;
    const char *p = value.at + 8, *end = value.at + value.size;
    int idle_s = 0, digits = 0;
    for (; p < end && is_kind(*p, DIGIT); p++, digits++)
        if (digits < 7)
            idle_s = idle_s * 10 + (*p - '0');
    if (digits > 7)
        return 0;
    if (p == end)
        return idle_s;
    if (end - p < 7 || memcmp(p, ", max=", 6) || p[6] == '0')
        return 0;
    for (p += 6; p < end; p++)
        if (!is_kind(*p, DIGIT))
            return 0;
    return idle_s;
}

/* Writes the field Date for a time in Unix seconds, as `core.protocols.http.response.date_line`. */
static void
write_date(Writer *to, time_t at_s)
{
    static const char days[] = "SunMonTueWedThuFriSat",
                      months[] = "JanFebMarAprMayJunJulAugSepOctNovDec";
    static char line[64];
    static time_t line_at_s = -1;
    static size_t size;
    if (at_s != line_at_s) {
        struct tm at;
        gmtime_r(&at_s, &at);
        size = snprintf(line, sizeof(line), "Date: %.3s, %02d %.3s %04d %02d:%02d:%02d GMT\r\n",
                        days + 3 * at.tm_wday, at.tm_mday, months + 3 * at.tm_mon,
                        at.tm_year + 1900, at.tm_hour, at.tm_min, at.tm_sec);
        size = Py_MIN(size, sizeof(line));
        line_at_s = at_s;
    }
    append(to, (Span){line, size});
}

/* Returns whether a field of a response is meant for the proxy, and not for the client. */
static int
is_for_proxy(Span name)
{
    return NAMED(name, "te") || NAMED(name, "upgrade") || is_named(name, "http2-settings", 14) ||
           is_between_proxies(name);
}

/* Returns whether a challenge may ask for a login of the connection. */
static int
may_log_in(Span value)
{
    for (; value.size; value.at++, value.size--)
        if (logs_in(value))
            return 1;
    return 0;
}

/* Writes the status line at `*at`, as that of HTTP/1.1, and moves `*at` behind it; 0: for Python.
 */
static int
write_status(const char **at, const char *end, Writer *out, int *status)
{
    const char *p = *at;
    if (end - p < 17 || memcmp(p, "HTTP/1.", 7) || (p[7] != '0' && p[7] != '1') || p[8] != ' ')
        return 0;
    for (int i = 9; i < 12; i++)
        if (!is_kind(p[i], DIGIT))
            return 0;
    *status = (p[9] - '0') * 100 + (p[10] - '0') * 10 + (p[11] - '0');
    APPEND(out, "HTTP/1.1");
    append(out, (Span){p + 8, 4});
    p += 12;
    const char *reason = p;
    if (*p == ' ')
        while (p < end && is_kind(*p, VALUE))
            p++;
    else
        append_byte(out, ' '); /* Some servers leave it out with the reason. */
    if (end - p < 2 || p[0] != '\r' || p[1] != '\n')
        return 0;
    *at = p + 2;
    append(out, (Span){reason, *at - reason});
    return !out->has_overflowed;
}

#define NO_CACHE_LINE "Cache-Control: no-cache=\"Set-Cookie\"\r\n"
static_assert(ENDING_ROOM >= sizeof(NO_CACHE_LINE "Date: Thu, 01 Jan 1970 00:00:00 GMT\r\n"
                                                  "Connection: close\r\n\r\n10000\r\n\r\n"),
              "the lines that end a head must fit, with the framing of a chunk");

Span
without_replacing(Span own, Span value)
{
    const char *end = memchr(own.at, '\n', own.size), *sign = memchr(own.at, '=', own.size);
    if (end == NULL || sign == NULL || end + 1 == own.at + own.size)
        return own;
    Span name = without_first((Span){own.at, sign + 1 - own.at}, sizeof("Set-Cookie: ") - 1);
    return begins_with(value, name) ? without_first(own, end + 1 - own.at) : own;
}

/* Writes `cookie_lines` behind the field `lines` of a response, with the line that keeps caches
 * from giving the cookie to others where one is needed; see `ResponseHead.guard`. */
static void
write_cookie_lines(Writer *to, Span lines, Span cookie_lines)
{
    int may_be_stored = 0, is_private = 0;
    Field field;
    while (next_field(&lines, &field)) {
        if (NAMED(field.name, "set-cookie"))
            cookie_lines = without_replacing(cookie_lines, without_blanks(field.value));
        if (NAMED(field.name, "expires") || NAMED(field.name, "last-modified"))
            may_be_stored = 1;
        if (!NAMED(field.name, "cache-control"))
            continue;
        may_be_stored = 1;
        for (Span word; next_item(&field.value, &word);) {
            const char *sign = memchr(word.at, '=', word.size);
            word.size = sign == NULL ? word.size : (size_t)(sign - word.at);
            is_private |= NAMED(word, "private") || NAMED(word, "no-store");
        }
    }
    append(to, cookie_lines);
    if (may_be_stored && !is_private)
        APPEND(to, NO_CACHE_LINE);
}

void
write_own_lines(Writer *to, Span lines, Span cookie_lines, const Response *response, time_t at_s)
{
    if (cookie_lines.size)
        write_cookie_lines(to, lines, cookie_lines);
    if (!response->is_dated)
        write_date(to, at_s);
}

int
read_response(const char *chunk, size_t size, int has_body, Writer *out, Response *response)
{
    const char *p = chunk, *end = chunk + size;
    int status, lines = 0, found, is_chunked = 0, options = 0, kinds_count = 0;
    if (!write_status(&p, end, out, &status) || status < 200 || status == 426)
        return 0; /* The Upgrade field of a 426 has to be forwarded. */
    response->status = status;
    response->idle_s = response->is_dated = response->is_coded = 0;
    response->kind = (Span){"", 0};
    response->may_begin_login = (status >= 301 && status <= 303) || status == 307 || status == 308;
    long long length = -1;
    Span name, value;
    for (const char *line = p; (found = read_line(&p, end, &name, &value)) == 1; line = p) {
        if (++lines > heads.fields_max)
            return 0;
        switch (name.size) {
        case 4:
            response->is_dated |= NAMED(name, "date");
            break;
        case 10:
            if (NAMED(name, "connection")) {
                if (read_options(value, &options) < 0)
                    return 0;
                continue;
            }
            if (NAMED(name, "keep-alive")) {
                int idle_s = response->idle_s ? 0 : read_idle(value);
                if (idle_s < 2)
                    return 0;
                response->idle_s = idle_s;
                continue;
            }
            if (NAMED(name, "set-cookie"))
                response->may_begin_login = 1;
            break;
        case 12:
            if (NAMED(name, "content-type") && !kinds_count++)
                response->kind = without_blanks(value);
            break;
        case 14:
            if (NAMED(name, "content-length")) {
                if (length >= 0 || (length = read_length(value)) < 0)
                    return 0;
                continue;
            }
            break;
        case 16:
            if (NAMED(name, "www-authenticate") && may_log_in(value))
                return 0;
            response->is_coded |= NAMED(name, "content-encoding");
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
    if (found < 0 || (is_chunked && length >= 0))
        return 0;
    p += 2;
    if (status == 204 || status == 304) {
        if (is_chunked || (status == 204 && length > 0))
            return 0;
        has_body = 0;
    }
    response->rest = (Rest){.is_chunked = has_body && is_chunked,
                            .left_bytes = has_body && length >= 0 ? (size_t)length : 0,
                            .is_until_close = has_body && !is_chunked && length < 0};
    response->closes = options & CLOSES || response->rest.is_until_close;
    if (chunk[7] == '0') /* HTTP/1.0. */
        response->closes |= !(options & KEEPS_ALIVE) || response->rest.is_chunked;
    response->body_bytes = end - p;
    if (!read_body(&response->rest, p, end, NULL))
        return 0;
    if (is_chunked || response->rest.is_until_close)
        APPEND(out, "Transfer-Encoding: chunked\r\n");
    else if (length >= 0 && status != 204)
        write_content_length(out, length);
    return !out->has_overflowed;
}

int
read_switch(const char *chunk, size_t size, Writer *out, Switch *accepted)
{
    const char *p = chunk, *end = chunk + size;
    int status, lines = 0, found, options = 0;
    if (!write_status(&p, end, out, &status) || status != 101)
        return 0;
    accepted->protocol = (Span){NULL, 0};
    Span name, value;
    for (const char *line = p; (found = read_line(&p, end, &name, &value)) == 1; line = p) {
        if (++lines > heads.fields_max)
            return 0;
        if (NAMED(name, "upgrade")) {
            if (accepted->protocol.at != NULL || !NAMED(without_blanks(value), "websocket"))
                return 0;
            accepted->protocol = without_blanks(value);
        }
        else if (NAMED(name, "connection")) {
            if (read_options(value, &options) < 0)
                return 0;
        }
        else if (!is_for_proxy(name) && !NAMED(name, "keep-alive") &&
                 !NAMED(name, "content-length") && !NAMED(name, "transfer-encoding"))
            append(out, (Span){line, p - line});
    }
    if (found < 0 || accepted->protocol.at == NULL)
        return 0;
    accepted->early = (Span){p + 2, end - p - 2};
    return !out->has_overflowed;
}

void
end_switch(Writer *to, const Switch *accepted)
{
    APPEND(to, "Connection: Upgrade\r\nUpgrade: ");
    append(to, accepted->protocol);
    APPEND(to, "\r\n\r\n");
    append(to, accepted->early);
}
