/* Reads parts of a validated HTTP/1.1 head, and escapes texts for the access log. `text_syntax.h`
 * describes the public functions.
 */
#include "text_syntax.h"

#include "../http1_syntax.h"

/* The most cookies whose names `may_repeat_cookie` compares; beyond that, it assumes a repeat. */
#define COOKIE_NAMES_MAX 64

int
contains_in_lower_case(Span text, Span lower)
{
    for (; text.size >= lower.size && text.size; text = without_first(text, 1))
        if (begins_in_lower_case(text, lower))
            return 1;
    return 0;
}

inline int
equals_hyphenated(Span name, Span lower)
{
    if (name.size != lower.size)
        return 0;
    for (size_t i = 0; i < name.size; i++)
        if ((is_in_class(name.at[i], TOKEN_PUNCTUATION) ? '-' : lower_case(name.at[i])) !=
            lower.at[i])
            return 0;
    return 1;
}

Span
next_field_value(Span *lines, Span lower_name)
{
    /* Each line ends with a CRLF, so a shorter rest cannot have the field. */
    while (lines->size > lower_name.size + 2) {
        Span line = before_first(*lines, '\r');
        *lines = without_first(*lines, line.size + 2);
        if (line.size > lower_name.size && line.at[lower_name.size] == ':' &&
            begins_in_lower_case(line, lower_name))
            return without_blanks(without_first(line, lower_name.size + 1));
    }
    return NO_SPAN;
}

/* Appends `separator` and `part` to `*list`, or begins the list if it is absent. A list with one
 * part points into the head; only a second part makes this copy the list to `writer`.
 */
static void
append_to_list(Span *list, Span separator, Span part, Writer *writer)
{
    if (list->at == NULL) {
        *list = part;
        return;
    }
    if (list->at != writer->begin)
        append(writer, *list);
    append(writer, separator);
    append(writer, part);
    *list = written(writer);
}

Span
field_value(Span head, Span lower_name, Writer *writer)
{
    Span joined = NO_SPAN, lines = field_lines(head);
    for (Span value; (value = next_field_value(&lines, lower_name)).at != NULL;)
        append_to_list(&joined, TEXT(", "), value, writer);
    return joined;
}

Span
lines_with_name_prefix(Span head, Span lower_prefix, Writer *writer)
{
    Span joined = NO_SPAN, line;
    for (Span lines = field_lines(head); next_part(&lines, '\n', &line);)
        if (begins_in_lower_case(line, lower_prefix))
            append_to_list(&joined, TEXT("\0"), before_first(line, '\r'), writer);
    return joined;
}

Span
forwarding_lines(Span head, Writer *writer)
{
    Span joined = NO_SPAN, line;
    for (Span lines = field_lines(head); next_part(&lines, '\n', &line);)
        if (BEGINS(line, "x-forwarded-") || BEGINS(line, "forwarded:") ||
            BEGINS(line, "x-real-ip:") || BEGINS(line, "x-client-ip:") ||
            BEGINS(line, "client-ip:"))
            append_to_list(&joined, TEXT("\0"), before_first(line, '\r'), writer);
    return joined;
}

int
find_cookies(Span head, Span *cookies)
{
    Span lines = field_lines(head);
    *cookies = next_field_value(&lines, TEXT("cookie"));
    return next_field_value(&lines, TEXT("cookie")).at == NULL;
}

Span
cookie_values(Span cookies, Span name, Writer *writer)
{
    Span joined = NO_SPAN;
    for (Span pair; next_part(&cookies, ';', &pair);)
        if (equals(without_blanks(before_first(pair, '=')), name)) {
            Span value = after_first(pair, '=');
            append_to_list(&joined, TEXT(";"), value.at == NULL ? TEXT("") : without_blanks(value),
                           writer);
        }
    return joined;
}

int
may_repeat_cookie(Span head)
{
    Span names[COOKIE_NAMES_MAX], cookies, pair;
    if (!find_cookies(head, &cookies))
        return 1;
    for (int count = 0; next_part(&cookies, ';', &pair); count++) {
        if (count == COOKIE_NAMES_MAX)
            return 1;
        names[count] = without_blanks(before_first(pair, '='));
        for (int i = 0; i < count; i++)
            if (equals(names[i], names[count]))
                return 1;
    }
    return 0;
}

Span
query_parameters(Span target, Span name, Writer *writer)
{
    Span joined = NO_SPAN, pair;
    for (Span query = after_first(target, '?'); next_part(&query, '&', &pair);) {
        Span key = before_first(pair, '=');
        /* Without a name, select the parameters whose own names have an escape. */
        if (name.at != NULL ? equals(key, name)
                            : contains(key, TEXT("%")) || contains(key, TEXT("+")))
            append_to_list(&joined, TEXT("&"), pair, writer);
    }
    return joined;
}

Span
path_parameter(Span path, Span prefix)
{
    for (const char *at; (at = memmem(path.at, path.size, prefix.at, prefix.size)) != NULL;) {
        path = without_first(path, at - path.at + prefix.size);
        Span value = before_first(before_first(path, ';'), '/');
        if (value.size)
            return value;
    }
    return NO_SPAN;
}

Span
host_of(Span authority, Writer *writer)
{
    Span host = before_first(authority, ':');
    while (host.size && host.at[host.size - 1] == '.')
        host.size--;
    append_in_lower_case(writer, host);
    return written(writer);
}

/* Returns the value of a valid hex digit. The low four bits of `A` and `a` are 1, and so on. */
static inline int
hex_value(char digit)
{
    return (digit & 15) + (digit > '9' ? 9 : 0);
}

static inline void
write_hex(Writer *to, uint8_t byte, const char *digits)
{
    const char pair[] = {digits[byte >> 4], digits[byte & 15]};
    append(to, (Span){pair, sizeof(pair)});
}

const char LOWER_HEX_DIGITS[] = "0123456789abcdef";
static const char UPPER_HEX_DIGITS[] = "0123456789ABCDEF";

Span
format_hex(Span bytes, Writer *writer)
{
    char *at = writer->end;
    if (advance(writer, 2 * bytes.size))
        for (size_t i = 0; i < bytes.size; i++) {
            uint8_t byte = bytes.at[i];
            at[2 * i] = LOWER_HEX_DIGITS[byte >> 4];
            at[2 * i + 1] = LOWER_HEX_DIGITS[byte & 15];
        }
    return written(writer);
}

Span
format_decimal(unsigned long long number, int digits_min, Writer *writer)
{
    append_decimal(writer, number, digits_min);
    return written(writer);
}

Span
normalise_path(Span path, Buffer buffer)
{
    /* Decode the escapes of unreserved characters (RFC 3986), and put all others in upper case. */
    if (memchr(path.at, '%', path.size) != NULL) {
        Writer to = writer_of(buffer);
        for (size_t i = 0; i < path.size; i++) {
            const char *p = path.at + i;
            if (*p != '%') {
                append_byte(&to, *p);
                continue;
            }
            if (path.size - i < 3 || !is_in_class(p[1], HEX) || !is_in_class(p[2], HEX))
                return NO_SPAN;
            char byte = (char)(hex_value(p[1]) << 4 | hex_value(p[2]));
            int is_unreserved = is_in_class(byte, HOST_CHAR) || byte == '~';
            append_byte(&to, is_unreserved ? byte : '%');
            if (!is_unreserved)
                write_hex(&to, byte, UPPER_HEX_DIGITS);
            i += 2;
        }
        if (to.has_overflowed)
            return NO_SPAN;
        path = written(&to);
    }

    /* Python resolves dot segments and double slashes. An empty last segment is a final slash. */
    Span segment;
    for (Span rest = without_first(path, 1); next_part(&rest, '/', &segment);)
        if (segment.size ? EQUALS_TEXT(segment, ".") || EQUALS_TEXT(segment, "..")
                         : rest.at != NULL)
            return NO_SPAN;
    return path;
}

/* Returns whether `path` has an escape that is escaped again, such as `%2561`. */
static int
has_escaped_escape(Span path)
{
    for (size_t i = 0; i + 4 < path.size; i++)
        if (begins_with(without_first(path, i), TEXT("%25")) && is_in_class(path.at[i + 3], HEX) &&
            is_in_class(path.at[i + 4], HEX))
            return 1;
    return 0;
}

int
is_ambiguous(Span path)
{
    return memchr(path.at, ';', path.size) != NULL || memchr(path.at, '\\', path.size) != NULL ||
           (memchr(path.at, '%', path.size) != NULL &&
            (contains(path, TEXT("%2F")) || contains(path, TEXT("%3B")) ||
             contains(path, TEXT("%5C")) || contains(path, TEXT("%0A")) ||
             has_escaped_escape(path)));
}

static inline int
needs_escape(uint8_t byte)
{
    return byte < ' ' || byte > '~' || byte == '"' || byte == '\\';
}

/* Copies bytes from `*text` to `to` until one needs an escape, and moves that one into `*byte`.
 * Returns 1, or 0 at the end of the text. Copying a run at once saves a bounds check for each byte.
 */
static inline int
copy_until_escape(Writer *to, Span *text, uint8_t *byte)
{
    size_t size = 0;
    while (size < text->size && !needs_escape(text->at[size]))
        size++;
    append(to, (Span){text->at, size});
    if (size == text->size)
        return 0;
    *byte = text->at[size];
    *text = without_first(*text, size + 1);
    return 1;
}

void
write_json(Writer *to, Span text)
{
    APPEND(to, "\"");
    for (uint8_t byte; copy_until_escape(to, &text, &byte);)
        if (byte == '"' || byte == '\\') {
            APPEND(to, "\\");
            append_byte(to, (char)byte);
        }
        else {
            APPEND(to, "\\u00");
            write_hex(to, byte, LOWER_HEX_DIGITS);
        }
    APPEND(to, "\"");
}

void
write_log_escaped(Writer *to, Span text)
{
    for (uint8_t byte; copy_until_escape(to, &text, &byte);) {
        APPEND(to, "\\x");
        write_hex(to, byte, UPPER_HEX_DIGITS);
    }
}

void
write_forwarding_fields(Writer *to, Span address, int is_secure, Span authority)
{
    APPEND(to, "X-Forwarded-For: ");
    append(to, address);
    APPEND(to, "\r\nX-Forwarded-Proto: http");
    if (is_secure)
        APPEND(to, "s");
    APPEND(to, "\r\nX-Forwarded-Host: ");
    append(to, authority);
    APPEND(to, "\r\n");
}

inline Span
authority_of(Span head)
{
    Span lines = field_lines(head);
    return next_field_value(&lines, TEXT("host"));
}

void
write_weak_etag(Writer *to, Span lines)
{
    Span tag = next_field_value(&lines, TEXT("etag"));
    if (tag.at == NULL)
        return;
    append(to, begins_with(tag, TEXT("W/")) ? TEXT("ETag: ") : TEXT("ETag: W/"));
    append(to, tag);
    APPEND(to, "\r\n");
}

Span
without_expect_continue(Span message, Buffer buffer)
{
    Span line = TEXT("\r\nExpect: 100-continue\r\n");
    const char *expect_at = memmem(message.at, message.size, line.at, line.size);
    const char *head_end = memmem(message.at, message.size, "\r\n\r\n", 4);
    /* The line has to be in the head rather than in the body, and HTTP/1.0 has no 100 Continue. */
    if (expect_at == NULL || head_end == NULL || expect_at > head_end ||
        !contains(request_line(message), TEXT(" HTTP/1.1")))
        return NO_SPAN;
    /* Keep the line's last CRLF, which then ends the previous line. */
    Span rest = without_first(message, expect_at - message.at + line.size - 2);
    Writer to = writer_of(buffer);
    append(&to, (Span){message.at, expect_at - message.at});
    append(&to, rest);
    return written(&to);
}
