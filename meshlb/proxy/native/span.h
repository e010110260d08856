/* The type `Span`, a view of bytes, and the functions that compare and cut it. */

#pragma once

#include "prelude.h"

/* It does not own its bytes. It is "absent" if `at` is NULL. */
typedef struct {
    const char *at;
    size_t size;
} Span;

#define NO_SPAN ((Span){NULL, 0})

#define TEXT(text) ((Span){text, sizeof(text) - 1})
#define IS(span, text) equals(span, TEXT(text))

static inline Span
without_first(Span text, size_t size)
{
    assert(size <= text.size);
    return (Span){text.at + size, text.size - size};
}

static inline int
equals(Span one, Span other)
{
    return one.size == other.size && !memcmp(one.at, other.at, one.size);
}

static inline int
begins_with(Span text, Span with)
{
    return text.size >= with.size && !memcmp(text.at, with.at, with.size);
}

static inline int
contains(Span text, Span part)
{
    return memmem(text.at, text.size, part.at, part.size) != NULL;
}

static inline char
lower_case(char c)
{
    return c >= 'A' && c <= 'Z' ? c | 0x20 : c;
}

static inline int
equals_in_lower_case(Span name, Span lower)
{
    size_t i = 0;
    while (name.size == lower.size && i < name.size && lower_case(name.at[i]) == lower.at[i])
        i++;
    return name.size == lower.size && i == name.size;
}

static inline int
begins_in_lower_case(Span text, Span lower)
{
    return text.size >= lower.size && equals_in_lower_case((Span){text.at, lower.size}, lower);
}

/* Returns `text` up to the first `sign`, or all of it. */
static inline Span
before(Span text, char sign)
{
    const char *found = memchr(text.at, sign, text.size);
    return found == NULL ? text : (Span){text.at, found - text.at};
}

/* Returns `text` behind the first `sign`; absent if there is none. */
static inline Span
behind(Span text, char sign)
{
    size_t size = before(text, sign).size;
    return size == text.size ? NO_SPAN : without_first(text, size + 1);
}

/* Takes the next part off `*list`, whose parts have `sign` between them; 0 at its end. */
static inline int
next_part(Span *list, char sign, Span *part)
{
    if (list->at == NULL)
        return 0;
    *part = before(*list, sign);
    *list = part->size == list->size ? NO_SPAN : without_first(*list, part->size + 1);
    return 1;
}

/* Returns whether `bytes` begin with `TLS_HANDSHAKE` of `tunnel/opening.py`. */
static inline int
is_tls_hello(Span bytes)
{
    return bytes.size >= 2 && memcmp(bytes.at, "\x16\x03", 2) == 0;
}
