/* The type `Span`, a read-only view of bytes, and the functions that compare and split spans. */

#pragma once

#include "prelude.h"

/* A view of `size` bytes at the address `at`; it does not own them. A span whose `at` is NULL is
 * called absent, which is different from empty.
 */
typedef struct {
    const char *at;
    size_t size;
} Span;

#define NO_SPAN ((Span){NULL, 0})

/* The span of a string literal, without its NUL. */
#define TEXT(text) ((Span){text, sizeof(text) - 1})
/* Whether `span` equals a string literal. */
#define EQUALS_TEXT(span, text) equals(span, TEXT(text))

/* Returns `text` without its first `size` bytes. */
static inline Span
without_first(Span text, size_t size)
{
    assert(size <= text.size);
    return (Span){text.at + size, text.size - size};
}

static inline int
equals(Span left, Span right)
{
    return left.size == right.size && !memcmp(left.at, right.at, left.size);
}

static inline int
begins_with(Span text, Span prefix)
{
    return text.size >= prefix.size && !memcmp(text.at, prefix.at, prefix.size);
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

/* Returns whether `name`, converted to lower case, equals `lower`. */
static inline int
equals_in_lower_case(Span name, Span lower)
{
    size_t i = 0;
    while (name.size == lower.size && i < name.size && lower_case(name.at[i]) == lower.at[i])
        i++;
    return name.size == lower.size && i == name.size;
}

/* Returns whether `text`, converted to lower case, begins with `lower`. */
static inline int
begins_in_lower_case(Span text, Span lower)
{
    return text.size >= lower.size && equals_in_lower_case((Span){text.at, lower.size}, lower);
}

/* Returns the part of `text` before the first `separator`, or all of it if there is none. */
static inline Span
before_first(Span text, char separator)
{
    const char *found = memchr(text.at, separator, text.size);
    return found == NULL ? text : (Span){text.at, found - text.at};
}

/* Returns the part of `text` after the first `separator`, or an absent span if there is none. */
static inline Span
after_first(Span text, char separator)
{
    size_t size = before_first(text, separator).size;
    return size == text.size ? NO_SPAN : without_first(text, size + 1);
}

/* Moves the next part of `*list`, up to `separator`, into `*part`. Returns 1, or 0 if no part is
 * left.
 */
static inline int
next_part(Span *list, char separator, Span *part)
{
    if (list->at == NULL)
        return 0;
    *part = before_first(*list, separator);
    *list = part->size == list->size ? NO_SPAN : without_first(*list, part->size + 1);
    return 1;
}

/* Returns whether `bytes` begin like a TLS handshake record: the content type 22, and the major
 * version 3. Python has the same prefix in `TLS_HANDSHAKE` of `tunnel/outcome_flags.py`.
 */
static inline int
is_tls_hello(Span bytes)
{
    return bytes.size >= 2 && memcmp(bytes.at, "\x16\x03", 2) == 0;
}
