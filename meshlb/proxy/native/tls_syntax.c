#include "tls_syntax.h"

#include "python_objects.h"

/* RFC 8446 4.1.2 and 4.2, RFC 5077 3.2. */
enum { BEFORE_SESSION_ID_BYTES = 43, SESSION_TICKET = 35, PRE_SHARED_KEY = 41 };

/* Returns the number that has `size` bytes from `at` on; 0 if `record` ends before. */
static size_t
number_in_record(Span record, size_t at, size_t size)
{
    size_t value = 0;
    for (size_t i = 0; at + size <= record.size && i < size; i++)
        value = value << 8 | (uint8_t)record.at[at + i];
    return value;
}

int
offers_ticket(Span record)
{
    size_t at = BEFORE_SESSION_ID_BYTES;
    at += 1 + number_in_record(record, at, 1);
    at += 2 + number_in_record(record, at, 2);     /* The cipher suites. */
    at += 1 + number_in_record(record, at, 1) + 2; /* Compression; the length of the extensions. */
    for (long left = EXTENSIONS_MAX; left && at < record.size; left--) {
        size_t kind = number_in_record(record, at, 2), size = number_in_record(record, at + 2, 2);
        if (size && (kind == SESSION_TICKET || kind == PRE_SHARED_KEY))
            return 1;
        at += 4 + size;
    }
    return 0;
}
