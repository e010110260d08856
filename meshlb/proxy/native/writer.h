/* The type `Writer`, which composes bytes in a buffer and checks each write against its limit.
 *
 * A write that does not fit writes nothing, and sets a flag that stays set. So code can write a
 * whole message, and check once before it uses the result:
 *
 *     Writer out = writer_of(self->out);
 *     append(&out, head);
 *     APPEND(&out, "\r\n");
 *     if (out.has_overflowed)
 *         return 0;
 *
 * By convention, returning 0 leaves the message to the Python code, which has no fixed buffers.
 * Where it is too late for that, call `raise_overflow`.
 */

#pragma once

#include "span.h"

/* Memory to write to, with the size that it was allocated with. */
typedef struct {
    char *at;
    size_t size;
} Buffer;

/* Allocates `*buffer`. Returns 1, or 0 if memory runs out. */
static inline int
allocate_buffer(Buffer *buffer, size_t size)
{
    *buffer = (Buffer){PyMem_Malloc(size), size};
    return buffer->at != NULL;
}

typedef struct {
    char *begin, *end; /* The range of the bytes that have been written. */
    const char *limit; /* The end of the buffer. */
    int has_overflowed;
} Writer;

static inline Writer
writer_at(char *at, size_t size)
{
    return (Writer){at, at, at + size, 0};
}

static inline Writer
writer_of(Buffer buffer)
{
    return writer_at(buffer.at, buffer.size);
}

#define ARRAY_WRITER(array) writer_at(array, Py_ARRAY_LENGTH(array))

static inline size_t
free_bytes_of(const Writer *to)
{
    return to->limit - to->end;
}

/* Returns the bytes written since the writer's end was at `mark`. After an overflow, it returns
 * `NO_SPAN`.
 */
static inline Span
written_since(const Writer *to, const char *mark)
{
    return to->has_overflowed ? NO_SPAN : (Span){mark, to->end - mark};
}

/* Returns all bytes that have been written, or `NO_SPAN` after an overflow. */
static inline Span
written(const Writer *to)
{
    return written_since(to, to->begin);
}

/* Counts the next `size` bytes of the buffer as written, without changing them. Returns 1, or 0 if
 * they do not fit.
 */
static inline Py_ALWAYS_INLINE int
advance(Writer *to, size_t size)
{
    if (__builtin_expect(size > free_bytes_of(to), 0)) {
        to->has_overflowed = 1;
        return 0;
    }
    to->end += size;
    return 1;
}

static inline Py_ALWAYS_INLINE void
append(Writer *to, Span bytes)
{
    char *at = to->end;
    if (advance(to, bytes.size) && bytes.size)
        memcpy(at, bytes.at, bytes.size);
}

#define APPEND(to, text) append(to, TEXT(text))

static inline Py_ALWAYS_INLINE void
append_byte(Writer *to, char byte)
{
    if (__builtin_expect(to->end == to->limit, 0))
        to->has_overflowed = 1;
    else
        *to->end++ = byte;
}

static inline void
append_in_lower_case(Writer *to, Span text)
{
    char *at = to->end;
    if (advance(to, text.size))
        for (size_t i = 0; i < text.size; i++)
            at[i] = lower_case(text.at[i]);
}

/* Writes `number` in decimal, padded with zeros to at least `digits_min` digits. */
static inline void
append_decimal(Writer *to, unsigned long long number, size_t digits_min)
{
    size_t digits = 1;
    for (unsigned long long rest = number; rest >= 10 || digits < digits_min; rest /= 10)
        digits++;
    char *at = to->end;
    if (advance(to, digits))
        for (; digits; number /= 10)
            at[--digits] = (char)('0' + number % 10);
}

/* Replaces `part` of the written bytes by `text`, which must lie outside the buffer. The bytes
 * after `part` move as needed.
 */
static inline void
replace_text(Writer *to, Span part, Span text)
{
    assert(to->begin <= part.at && part.at + part.size <= to->end);
    char *at = to->begin + (part.at - to->begin);
    size_t tail_bytes = to->end - at - part.size;
    if (text.size <= part.size)
        to->end -= part.size - text.size;
    else if (!advance(to, text.size - part.size))
        return;
    memmove(at + text.size, at + part.size, tail_bytes);
    if (text.size)
        memcpy(at, text.at, text.size);
}

/* Raises an exception that says that `subject` does not fit; it is reported as a bug. Returns -1.
 */
static inline int
raise_overflow(const char *subject)
{
    PyErr_Format(PyExc_BufferError, "the fast path's buffer is too small for %s", subject);
    return -1;
}
