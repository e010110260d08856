/* The frames of HTTP/2, and the translation of its heads to and from HTTP/1.1.
 *
 * The rest of the fast path knows only HTTP/1.1. So a head that arrives becomes the text that
 * `core.protocols.http2.translation` would write, and a head that leaves is translated from text.
 */

#pragma once

#include "../http1_syntax.h"
#include "../span.h"
#include "hpack_syntax.h"

#define PRIORITY_BYTES 5
#define PING_BYTES 8
#define SETTING_BYTES 6
#define GOAWAY_BYTES_MIN 8
/* Room for such a GOAWAY with its head. */
#define GOAWAY_ROOM 17
/* Room for the framing of a chunk, and for the last chunk behind it. */
#define CHUNK_ROOM 16
static_assert(CHUNK_ROOM >= sizeof("ffffff\r\n\r\n0\r\n\r\n") - 1,
              "the framing of the longest frame must fit");
/* Room for the status line of a response and for the line about its framing. */
#define STATUS_ROOM 128

typedef struct {
    long kind, flags;
    uint32_t stream_id;
    Span payload;
    Span whole; /* With its head. */
} Frame;

/* Reads a number of 31 bits, such as that of a stream. */
uint32_t read_number(const char *at);

/* Writes four bytes in network order. */
void write_number(Writer *to, uint32_t number);

/* Reads the head of the frame that `text` begins with; 0 if that is incomplete, or the frame too
 * long. */
int read_frame_head(Span text, Frame *frame);

/* Takes the frame that `*text` begins with; 0 if that is incomplete or too long. */
int next_frame(Span *text, Frame *frame);

/* Writes a frame with its head. */
void write_frame(Writer *to, long kind, long flags, uint32_t stream_id, Span payload);

/* Writes a GOAWAY without an error. */
void write_goaway(Writer *to, uint32_t last_stream_id);

/* Returns whether `frames` consist of valid GOAWAY frames. Node.js sends two. */
int are_goaways(Span frames);

/* Returns by how much a WINDOW_UPDATE widens a window; 0: it is malformed. */
static inline long
increment_of(const Frame *frame)
{
    return frame->payload.size == sizeof(uint32_t) ? read_number(frame->payload.at) : 0;
}

typedef struct {
    long name;
    uint32_t value;
} Setting;

/* Takes the setting that `*payload` begins with; 0 if that is incomplete or invalid. */
int next_setting(Span *payload, Setting *setting);

/* Finds the header block of a HEADERS frame that has all of it; 0: for Python. */
int find_block(const Frame *frame, Span *block);

#define CHUNKED_LINE "Transfer-Encoding: chunked\r\n"

/* Writes `content` as a chunk unless it is empty, and the last chunk if the body `ends`. */
void write_chunk(Writer *to, Span content, int ends);

/* Returns the content of `text`, a valid piece of a body of which `rest` was still to come. That of
 * chunks is written to `room`, and is absent if it does not fit. */
Span content_of(Span text, Rest rest, Buffer room);

/* From and to clients ------------------------------------------------------------------------- */

/* Writes the head of HTTP/1.1 for the fields of a request; 0: for Python. `*is_chunked` says first
 * whether a body follows, and then whether that has no stated length. */
int translate_request(const Field *fields, size_t count, int *is_chunked, Writer *to);

/* Writes the header block for `head`, which `read_response` has written. The block
 * takes less than twice the size of `head`. */
void translate_response(Span head, Writer *to);

/* To and from backends ------------------------------------------------------------------------ */

/* The header list of a request for a backend. */
typedef struct {
    Field fields[BLOCK_FIELDS_ROOM];
    size_t count;
    int wants_trailers; /* The head has `TE: trailers`. */
} RequestFields;

/* Does as `translation.request_fields` for a `head` that this proxy has composed; 0: for Python. */
int list_request_fields(Span head, Span scheme, RequestFields *list);

/* What the head of a backend's response says about its body. */
typedef struct {
    long long length;       /* -1: it states none. */
    int is_bodiless;        /* Its status allows no body. */
    int announces_trailers; /* It has a Trailer field. */
} StatedBody;

/* Does as `translation.response_lines` for a final response. It writes at most STATUS_ROOM more
 * than `list_bytes`; 0: for Python, or an exception. */
int write_response_lines(const Field *fields, size_t count, Writer *to, StatedBody *body);

/* Returns whether a client may get these trailers of a response as they are; 0 also with an
 * exception. */
int are_plain_trailers(const Field *fields, size_t count);
