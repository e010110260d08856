#include "text_syntax.h"

#include "../http1_syntax.h"

/* Cookies whose names are compared; with more, Python is asked. */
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
        if ((is_kind(name.at[i], SIGN) ? '-' : lower_case(name.at[i])) != lower.at[i])
            return 0;
    return 1;
}

Span
next_value(Span *lines, Span lower)
{
    while (lines->size > lower.size + 2) {
        Span line = before(*lines, '\r');
        *lines = without_first(*lines, line.size + 2);
        if (line.size > lower.size && line.at[lower.size] == ':' &&
            begins_in_lower_case(line, lower))
            return without_blanks(without_first(line, lower.size + 1));
    }
    return NO_SPAN;
}

/* Adds `part` to the list in `room` that `*list` is, or begins it. A single part is not copied. */
static void
join(Span *list, Span between, Span part, Writer *room)
{
    if (list->at == NULL) {
        *list = part;
        return;
    }
    if (list->at != room->begin)
        append(room, *list);
    append(room, between);
    append(room, part);
    *list = written(room);
}

Span
field_value(Span head, Span lower, Writer *room)
{
    Span all = NO_SPAN, lines = field_lines(head);
    for (Span value; (value = next_value(&lines, lower)).at != NULL;)
        join(&all, TEXT(", "), value, room);
    return all;
}

Span
lines_from(Span head, Span lower, Writer *room)
{
    Span all = NO_SPAN, line;
    for (Span lines = field_lines(head); next_part(&lines, '\n', &line);)
        if (begins_in_lower_case(line, lower))
            join(&all, TEXT("\0"), before(line, '\r'), room);
    return all;
}

int
find_cookies(Span head, Span *cookies)
{
    Span lines = field_lines(head);
    *cookies = next_value(&lines, TEXT("cookie"));
    return next_value(&lines, TEXT("cookie")).at == NULL;
}

Span
cookie_values(Span cookies, Span name, Writer *room)
{
    Span all = NO_SPAN;
    for (Span pair; next_part(&cookies, ';', &pair);)
        if (equals(without_blanks(before(pair, '=')), name)) {
            Span value = behind(pair, '=');
            join(&all, TEXT(";"), value.at == NULL ? TEXT("") : without_blanks(value), room);
        }
    return all;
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
        names[count] = without_blanks(before(pair, '='));
        for (int i = 0; i < count; i++)
            if (equals(names[i], names[count]))
                return 1;
    }
    return 0;
}

Span
parameters(Span target, Span name, Writer *room)
{
    Span all = NO_SPAN, pair;
    for (Span query = behind(target, '?'); next_part(&query, '&', &pair);) {
        Span key = before(pair, '=');
        if (name.at != NULL ? equals(key, name)
                            : contains(key, TEXT("%")) || contains(key, TEXT("+")))
            join(&all, TEXT("&"), pair, room);
    }
    return all;
}

Span
path_parameter(Span path, Span start)
{
    for (const char *at; (at = memmem(path.at, path.size, start.at, start.size)) != NULL;) {
        path = without_first(path, at - path.at + start.size);
        Span value = before(before(path, ';'), '/');
        if (value.size)
            return value;
    }
    return NO_SPAN;
}

Span
host_of(Span authority, Writer *room)
{
    Span host = before(authority, ':');
    while (host.size && host.at[host.size - 1] == '.')
        host.size--;
    append_in_lower_case(room, host);
    return written(room);
}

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

const char LOWER_DIGITS[] = "0123456789abcdef";
static const char UPPER_DIGITS[] = "0123456789ABCDEF";

Span
in_hex(Span bytes, Writer *room)
{
    char *at = room->end;
    if (advance(room, 2 * bytes.size))
        for (size_t i = 0; i < bytes.size; i++) {
            uint8_t byte = bytes.at[i];
            at[2 * i] = LOWER_DIGITS[byte >> 4];
            at[2 * i + 1] = LOWER_DIGITS[byte & 15];
        }
    return written(room);
}

Span
in_decimal(unsigned long long number, int digits_min, Writer *room)
{
    append_decimal(room, number, digits_min);
    return written(room);
}

Span
plain_path(Span path, Buffer room)
{
    if (memchr(path.at, '%', path.size) != NULL) {
        Writer to = writer_of(room);
        for (size_t i = 0; i < path.size; i++) {
            const char *p = path.at + i;
            if (*p != '%') {
                append_byte(&to, *p);
                continue;
            }
            if (path.size - i < 3 || !is_kind(p[1], HEX) || !is_kind(p[2], HEX))
                return NO_SPAN;
            char byte = (char)(hex_value(p[1]) << 4 | hex_value(p[2]));
            int is_unreserved = is_kind(byte, HOST) || byte == '~';
            append_byte(&to, is_unreserved ? byte : '%');
            if (!is_unreserved)
                write_hex(&to, byte, UPPER_DIGITS);
            i += 2;
        }
        if (to.has_overflowed)
            return NO_SPAN;
        path = written(&to);
    }
    Span segment;
    for (Span rest = without_first(path, 1); next_part(&rest, '/', &segment);)
        if (segment.size ? IS(segment, ".") || IS(segment, "..") : rest.at != NULL)
            return NO_SPAN;
    return path;
}

int
is_ambiguous(Span path)
{
    return memchr(path.at, ';', path.size) != NULL || memchr(path.at, '\\', path.size) != NULL ||
           (memchr(path.at, '%', path.size) != NULL &&
            (contains(path, TEXT("%2F")) || contains(path, TEXT("%5C"))));
}

static inline int
needs_escape(uint8_t byte)
{
    return byte < ' ' || byte > '~' || byte == '"' || byte == '\\';
}

/* Moves bytes from `*text` to `to` up to one that needs an escape, and takes that off as `*byte`; 0
 * at the end. One write for all of them saves a check for each. */
static inline int
copy_to_escape(Writer *to, Span *text, uint8_t *byte)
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
    for (uint8_t byte; copy_to_escape(to, &text, &byte);)
        if (byte == '"' || byte == '\\') {
            APPEND(to, "\\");
            append_byte(to, (char)byte);
        }
        else {
            APPEND(to, "\\u00");
            write_hex(to, byte, LOWER_DIGITS);
        }
    APPEND(to, "\"");
}

void
write_combined(Writer *to, Span text)
{
    for (uint8_t byte; copy_to_escape(to, &text, &byte);) {
        APPEND(to, "\\x");
        write_hex(to, byte, UPPER_DIGITS);
    }
}

void
write_client(Writer *to, Span address, int is_secure, Span authority)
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
    return next_value(&lines, TEXT("host"));
}

void
write_weak_tag(Writer *to, Span lines)
{
    Span tag = next_value(&lines, TEXT("etag"));
    if (tag.at == NULL)
        return;
    append(to, begins_with(tag, TEXT("W/")) ? TEXT("ETag: ") : TEXT("ETag: W/"));
    append(to, tag);
    APPEND(to, "\r\n");
}

Span
without_expectation(Span message, Buffer room)
{
    Span line = TEXT("\r\nExpect: 100-continue\r\n");
    const char *at = memmem(message.at, message.size, line.at, line.size);
    const char *head_end = memmem(message.at, message.size, "\r\n\r\n", 4);
    if (at == NULL || head_end == NULL || at > head_end ||
        !contains(request_line(message), TEXT(" HTTP/1.1")))
        return NO_SPAN;
    Span rest = without_first(message, at - message.at + line.size - 2);
    Writer to = writer_of(room);
    append(&to, (Span){message.at, at - message.at});
    append(&to, rest);
    return written(&to);
}
