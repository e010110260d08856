#include "tls_syntax.h"

#include "python_objects.h"

/* The offset of the session id in a ClientHello's record, and the types of the two extensions that
 * carry a ticket (RFC 8446 4.1.2 and 4.2, RFC 5077 3.2).
 */
enum { BEFORE_SESSION_ID_BYTES = 43, SESSION_TICKET = 35, PRE_SHARED_KEY = 41 };

/* Returns the big-endian number of `size` bytes at `offset`, or 0 if `record` is too short. */
static size_t
number_in_record(Span record, size_t offset, size_t size)
{
    size_t value = 0;
    for (size_t i = 0; offset + size <= record.size && i < size; i++)
        value = value << 8 | (uint8_t)record.at[offset + i];
    return value;
}

int
offers_ticket(Span record)
{
    size_t offset = BEFORE_SESSION_ID_BYTES;
    offset += 1 + number_in_record(record, offset, 1); /* Skip the session id. */
    offset += 2 + number_in_record(record, offset, 2); /* Skip the cipher suites. */
    /* Skip the compression methods, and the two bytes with the length of the extensions. */
    offset += 1 + number_in_record(record, offset, 1) + 2;
    for (long extensions_left = EXTENSIONS_MAX; extensions_left && offset < record.size;
         extensions_left--) {
        size_t type = number_in_record(record, offset, 2),
               size = number_in_record(record, offset + 2, 2);
        if (size && (type == SESSION_TICKET || type == PRE_SHARED_KEY))
            return 1;
        offset += 4 + size;
    }
    return 0;
}
