#include "syntax.h"

#include "../python_objects.h"

inline uint32_t
read_uint31(const char *at)
{
    const uint8_t *p = (const uint8_t *)at;
    return ((uint32_t)p[0] << 24 | p[1] << 16 | p[2] << 8 | p[3]) & 0x7fffffff;
}

inline void
write_uint32(Writer *to, uint32_t number)
{
    const char bytes[] = {(char)(number >> 24), (char)(number >> 16), (char)(number >> 8),
                          (char)number};
    append(to, (Span){bytes, sizeof(bytes)});
}

inline int
read_frame_header(Span bytes, Frame *frame)
{
    const uint8_t *p = (const uint8_t *)bytes.at;
    if (bytes.size < (size_t)FRAME_HEAD_BYTES)
        return 0;

    /* The header has a 24-bit length, the type, the flags, and a 31-bit stream id. */
    size_t size = p[0] << 16 | p[1] << 8 | p[2];
    *frame = (Frame){.type = p[3],
                     .flags = p[4],
                     .stream_id = read_uint31(bytes.at + 5),
                     .payload = {bytes.at + FRAME_HEAD_BYTES, size},
                     .raw = {bytes.at, FRAME_HEAD_BYTES + size}};
    return size <= (size_t)FRAME_BYTES_MAX;
}

inline int
next_frame(Span *bytes, Frame *frame)
{
    if (!read_frame_header(*bytes, frame) || frame->raw.size > bytes->size)
        return 0;
    *bytes = without_first(*bytes, frame->raw.size);
    return 1;
}

inline void
write_frame(Writer *to, long type, long flags, uint32_t stream_id, Span payload)
{
    assert(payload.size <= (size_t)FRAME_BYTES_MAX);
    /* The 24-bit length and the type share the first four bytes. */
    write_uint32(to, (uint32_t)(payload.size << 8 | type));
    append_byte(to, (char)flags);
    write_uint32(to, stream_id);
    append(to, payload);
}

void
write_goaway(Writer *to, uint32_t last_stream_id)
{
    char payload[GOAWAY_BYTES_MIN] = {0}; /* The error code stays 0, which is NO_ERROR. */
    Writer payload_writer = ARRAY_WRITER(payload);
    write_uint32(&payload_writer, last_stream_id);
    write_frame(to, GOAWAY, 0, 0, (Span){payload, sizeof(payload)});
}

int
are_goaways(Span frames)
{
    for (Frame frame; next_frame(&frames, &frame);)
        if (frame.type != GOAWAY || frame.stream_id || frame.payload.size < GOAWAY_BYTES_MIN)
            return 0;
    return !frames.size;
}

int
next_setting(Span *payload, Setting *setting)
{
    const uint8_t *p = (const uint8_t *)payload->at;
    if (payload->size < SETTING_BYTES)
        return 0;
    long id = p[0] << 8 | p[1];
    /* `read_uint31` clears the top bit, but a setting has all 32 bits. */
    uint32_t value = (uint32_t)p[2] << 24 | read_uint31(payload->at + 2);
    *setting = (Setting){id, value};
    *payload = without_first(*payload, SETTING_BYTES);

    /* Check the ranges of RFC 9113 6.5.2. The two ENABLE settings are booleans. */
    if (id == MAX_FRAME_SIZE)
        return value >= (uint32_t)FRAME_BYTES_MAX && value < 1 << 24;
    if (id == INITIAL_WINDOW_SIZE)
        return value <= (uint32_t)WINDOW_MAX;
    return value <= 1 || (id != ENABLE_PUSH && id != ENABLE_CONNECT_PROTOCOL);
}

int
find_header_block(const Frame *frame, Span *block)
{
    *block = frame->payload;
    if (frame->flags & PADDED || !(frame->flags & END_HEADERS))
        return 0;
    if (!(frame->flags & HAS_PRIORITY))
        return 1;
    /* Skip the priority fields, in which a stream must not depend on itself. */
    if (block->size < PRIORITY_BYTES || read_uint31(block->at) == frame->stream_id)
        return 0;
    *block = without_first(*block, PRIORITY_BYTES);
    return 1;
}

/* Returns whether HTTP/2 forbids a field because it applies to the connection (RFC 9113 8.2.2). */
static inline int
is_connection_specific(Span name)
{
    return NAMED(name, "connection") || is_named(name, "http2-settings", 14) ||
           NAMED(name, "keep-alive") || NAMED(name, "proxy-connection") ||
           NAMED(name, "transfer-encoding") || NAMED(name, "upgrade");
}

/* Returns whether `text` is not empty, and all its bytes are in `char_class`. */
static inline int
consists_of(Span text, uint8_t char_class)
{
    for (size_t i = 0; i < text.size; i++)
        if (!is_in_class(text.at[i], char_class))
            return 0;
    return text.size > 0;
}

/* Returns whether `value` is a valid HTTP/1.1 field value, without whitespace around it. */
static inline int
is_forwardable_value(Span value)
{
    const char *end = value.at + value.size;
    return skip_value(value.at, end) == end && without_blanks(value).size == value.size;
}

/* Returns whether `field` is valid in HTTP/2, and can be written as an HTTP/1.1 line unchanged. */
static inline int
is_forwardable_field(Field field)
{
    return consists_of(field.name, LOWER_TOKEN_CHAR) && is_forwardable_value(field.value) &&
           !is_connection_specific(field.name);
}

/* Writes `field` as the line "name: value", with CRLF. */
static inline void
write_field_line(Writer *to, Field field)
{
    char *at = to->end; /* This runs for each field, so its four parts share one bounds check. */
    if (!advance(to, field.name.size + 2 + field.value.size + 2))
        return;
    at = mempcpy(mempcpy(at, field.name.at, field.name.size), ": ", 2);
    mempcpy(mempcpy(at, field.value.at, field.value.size), "\r\n", 2);
}

void
write_chunk(Writer *to, Span content, int ends_body)
{
    if (content.size) {
        /* Write the size in hexadecimal, without leading zeros. */
        int shift = 0;
        while (content.size >> shift > 0xf)
            shift += 4;
        for (; shift >= 0; shift -= 4)
            append_byte(to, "0123456789abcdef"[content.size >> shift & 0xf]);
        APPEND(to, "\r\n");
        append(to, content);
        APPEND(to, "\r\n");
    }
    if (ends_body)
        APPEND(to, "0\r\n\r\n");
}

Span
dechunked_content(Span piece, BodyState body_state, Buffer buffer)
{
    if (!body_state.is_chunked)
        return piece;
    Writer content = writer_of(buffer);
    read_body(&body_state, piece.at, piece.at + piece.size, &content);
    return written(&content);
}

/* From and to clients ------------------------------------------------------------------------- */

/* Writes the request line and the Host field for the first four `fields`, which have to be the four
 * pseudo-header fields of a request, in any order. Returns 1, or 0 to leave the request to Python.
 */
static int
translate_pseudo_headers(const Field *fields, Writer *to)
{
    /* A missing field stays empty, and so fails the check below. */
    Span method = {"", 0}, path = method, scheme = method, authority = method;
    for (int i = 0; i < 4; i++) {
        if (EQUALS_TEXT(fields[i].name, ":method"))
            method = fields[i].value;
        else if (EQUALS_TEXT(fields[i].name, ":path"))
            path = fields[i].value;
        else if (EQUALS_TEXT(fields[i].name, ":scheme"))
            scheme = fields[i].value;
        else if (EQUALS_TEXT(fields[i].name, ":authority"))
            authority = fields[i].value;
    }
    if (!consists_of(method, TOKEN_CHAR) || !consists_of(path, TARGET_CHAR) ||
        !consists_of(scheme, TOKEN_CHAR) || !consists_of(authority, TARGET_CHAR) ||
        *path.at != '/' || EQUALS_TEXT(method, "CONNECT"))
        return 0;
    append(to, method);
    APPEND(to, " ");
    append(to, path);
    APPEND(to, " HTTP/1.1\r\nHost: ");
    append(to, authority);
    APPEND(to, "\r\n");
    return !to->has_overflowed;
}

int
translate_request(const Field *fields, size_t count, int *is_chunked, Writer *to)
{
    size_t cookie_count = 0;
    if (count < 4 || header_list_bytes(fields, count) > free_bytes_of(to) ||
        !translate_pseudo_headers(fields, to))
        return 0;

    /* The regular fields follow the four pseudo-header fields. */
    for (const Field *field = fields + 4; field < fields + count; field++) {
        Span name = field->name;
        /* Python handles a Host next to :authority. In TE, HTTP/2 allows only "trailers". */
        if (!is_forwardable_field(*field) || EQUALS_TEXT(name, "host") ||
            (EQUALS_TEXT(name, "te") && !EQUALS_TEXT(field->value, "trailers")))
            return 0;
        if (EQUALS_TEXT(name, "content-length"))
            *is_chunked = 0;
        if (EQUALS_TEXT(name, "cookie"))
            cookie_count++;
        else if (!EQUALS_TEXT(name, "te"))
            write_field_line(to, *field);
    }

    /* HTTP/2 may split the cookies into many fields; HTTP/1.1 needs one (RFC 9113 8.2.3). */
    if (cookie_count)
        APPEND(to, "Cookie: ");
    for (const Field *field = fields + 4; cookie_count; field++)
        if (EQUALS_TEXT(field->name, "cookie")) {
            append(to, field->value);
            append(to, (Span){--cookie_count ? "; " : "\r\n", 2});
        }
    if (*is_chunked)
        APPEND(to, CHUNKED_LINE);
    APPEND(to, "\r\n");
    return !to->has_overflowed;
}

void
translate_response(Span head, Writer *to)
{
    static const Span status = {":status", 7};
    /* The three digits follow "HTTP/1.1 "; the NUL that `sizeof` counts stands for the space. */
    encode_field(to, status, (Span){head.at + sizeof("HTTP/1.1"), 3});
    Field field;
    for (Span lines = field_lines(head); next_field(&lines, &field);)
        if (!is_connection_specific(field.name))
            encode_field(to, field.name, field.value);
}

/* To and from backends ------------------------------------------------------------------------ */

int
list_request_fields(Span head, Span scheme, RequestFields *list)
{
    /* The head begins with "METHOD target HTTP/1.1", and is known to be valid. */
    const char *target = (const char *)memchr(head.at, ' ', head.size) + 1;
    Span lines = field_lines(head);
    Field field, *to = list->fields;
    *to++ = (Field){TEXT(":method"), {head.at, target - 1 - head.at}};
    *to++ = (Field){TEXT(":scheme"), scheme};
    *to++ = (Field){TEXT(":path"), {target, lines.at - TEXT(" HTTP/1.1\r\n").size - target}};
    Field *authority = to++; /* Its value comes from the Host field. */
    *authority = (Field){TEXT(":authority"), TEXT("")};

    list->wants_trailers = 0;
    while (next_field(&lines, &field)) {
        /* Leave space for the `te` field that is added below. */
        if (to + 1 == list->fields + BLOCK_FIELDS_MAX)
            return 0;
        if (NAMED(field.name, "host"))
            authority->value = field.value;
        else if (NAMED(field.name, "te")) /* This proxy spells it "TE: trailers". */
            list->wants_trailers |=
                EQUALS_TEXT(field.name, "TE") && EQUALS_TEXT(field.value, "trailers");
        else if (!is_connection_specific(field.name))
            *to++ = field;
    }

    /* Always send this field, because gRPC servers insist on it. */
    *to++ = (Field){TEXT("te"), TEXT("trailers")};
    list->count = to - list->fields;
    return authority->value.size > 0;
}

/* Returns whether `field` reports a failed gRPC call, which Python has to count. The result is also
 * 1 if an exception is set.
 */
static int
is_grpc_error(Field field)
{
    return EQUALS_TEXT(field.name, "grpc-status") && !EQUALS_TEXT(field.value, "0") &&
           (look_up(GRPC_ERRORS_OBJECT, field.value.at, field.value.size) || PyErr_Occurred());
}

int
write_response_lines(const Field *fields, size_t count, Writer *to, DeclaredBody *body)
{
    if (!count || !EQUALS_TEXT(fields->name, ":status"))
        return 0;
    Span status = fields->value;
    /* Interim (1xx) responses are left to Python. */
    if (status.size != 3 || !consists_of(status, DIGIT) || status.at[0] < '2')
        return 0;

    /* HTTP/2 has no reason phrase, so use the standard one, if there is any. */
    PyObject *phrase = look_up(PHRASES_OBJECT, status.at, status.size);
    if (phrase == NULL && PyErr_Occurred())
        return 0;
    Span reason_phrase = phrase == NULL ? TEXT("") : span_of(phrase);
    APPEND(to, "HTTP/1.1 ");
    append(to, status);
    APPEND(to, " ");
    append(to, reason_phrase);
    APPEND(to, "\r\n");

    *body = (DeclaredBody){.length = -1,
                           .is_bodiless = EQUALS_TEXT(status, "204") || EQUALS_TEXT(status, "304")};
    for (const Field *field = fields + 1; field < fields + count; field++) {
        if (!is_forwardable_field(*field) || is_grpc_error(*field) ||
            (EQUALS_TEXT(field->name, "content-length") &&
             (body->length = read_content_length(field->value)) < 0))
            return 0;
        body->announces_trailers |= EQUALS_TEXT(field->name, "trailer");
        write_field_line(to, *field);
    }
    return !to->has_overflowed;
}

int
are_forwardable_trailers(const Field *fields, size_t count)
{
    for (const Field *field = fields; field < fields + count; field++) {
        if (!is_forwardable_field(*field) || is_grpc_error(*field))
            return 0;
        PyObject *is_allowed = PyObject_CallFunction(may_be_response_trailer_OBJECT, "y#",
                                                     field->name.at, (Py_ssize_t)field->name.size);
        Py_XDECREF(is_allowed);
        if (is_allowed != Py_True)
            return 0;
    }
    return 1;
}
