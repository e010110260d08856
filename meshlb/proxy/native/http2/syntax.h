/* Parses and writes HTTP/2 frames, and translates message heads to and from HTTP/1.1.
 *
 * The rest of the fast path knows only HTTP/1.1. So a head that arrives is rewritten as the text
 * that `core.protocols.http2.translation` would produce, and a head that leaves is translated from
 * such text. This code rejects nothing: an unusual or invalid message is left to Python.
 */

#pragma once

#include "../http1_syntax.h"
#include "../span.h"
#include "hpack_syntax.h"

/* The sizes of frame payloads, and of one setting in SETTINGS (RFC 9113 section 6). */
#define PRIORITY_BYTES 5
#define PING_BYTES 8
#define SETTING_BYTES 6
#define GOAWAY_BYTES_MIN 8
/* The size of the shortest GOAWAY, including its frame header. */
#define GOAWAY_FRAME_BYTES 17
/* The space for the framing of one HTTP/1.1 chunk, and for the final empty chunk after it. */
#define CHUNK_FRAMING_BYTES_MAX 16
static_assert(CHUNK_FRAMING_BYTES_MAX >= sizeof("ffffff\r\n\r\n0\r\n\r\n") - 1,
              "the framing of the longest frame must fit");
/* The space for the status line of a response, and for Content-Length or Transfer-Encoding. */
#define STATUS_LINES_BYTES_MAX 128

/* A parsed frame. Its spans point into the received bytes. */
typedef struct {
    long type, flags;
    uint32_t stream_id;
    Span payload;
    Span raw; /* The frame header and the payload. */
} Frame;

/* Reads four bytes in network order, and clears the reserved top bit, as for a stream id. */
uint32_t read_uint31(const char *at);

/* Writes four bytes in network order. */
void write_uint32(Writer *to, uint32_t number);

/* Parses the frame header at the start of `bytes`; the payload need not have arrived. Returns 1, or
 * 0 if the header is incomplete, or the frame is too long.
 */
int read_frame_header(Span bytes, Frame *frame);

/* Moves the first frame of `*bytes` into `*frame`. Returns 1, or 0 if that frame is incomplete or
 * too long.
 */
int next_frame(Span *bytes, Frame *frame);

/* Writes a frame header and its `payload`. */
void write_frame(Writer *to, long type, long flags, uint32_t stream_id, Span payload);

/* Writes a GOAWAY with the code NO_ERROR. */
void write_goaway(Writer *to, uint32_t last_stream_id);

/* Returns whether `frames` consist only of valid GOAWAY frames. Node.js sends two in a row. */
int are_goaways(Span frames);

/* Returns the increment in a WINDOW_UPDATE, or 0 if the frame is malformed. */
static inline long
window_increment_of(const Frame *frame)
{
    return frame->payload.size == sizeof(uint32_t) ? read_uint31(frame->payload.at) : 0;
}

/* One entry of a SETTINGS frame. */
typedef struct {
    long id;
    uint32_t value;
} Setting;

/* Moves the first setting of `*payload` into `*setting`. Returns 1, or 0 if that setting is
 * incomplete or invalid.
 */
int next_setting(Span *payload, Setting *setting);

/* Sets `*block` to the header block in a HEADERS frame. Returns 1, or 0 to leave the frame to
 * Python because it is padded, needs a CONTINUATION, or is invalid.
 */
int find_header_block(const Frame *frame, Span *block);

#define CHUNKED_LINE "Transfer-Encoding: chunked\r\n"

/* Writes `content` as an HTTP/1.1 chunk unless it is empty, and then the final chunk if `ends_body`
 * is set.
 */
void write_chunk(Writer *to, Span content, int ends_body);

/* Returns the content of `piece`, a valid piece of an HTTP/1.1 body, without the framing of chunks.
 * `body_state` is the state of the body before that piece.
 *
 * The content of chunks is copied to `buffer`. If it does not fit, the result is `NO_SPAN`.
 */
Span dechunked_content(Span piece, BodyState body_state, Buffer buffer);

/* From and to clients ------------------------------------------------------------------------- */

/* Writes the HTTP/1.1 head for the `fields` of a request. Returns 1, or 0 to leave it to Python.
 *
 * The caller sets `*is_chunked` if a body follows. It is cleared if the request has a
 * Content-Length.
 */
int translate_request(const Field *fields, size_t count, int *is_chunked, Writer *to);

/* Writes the HPACK header block for the HTTP/1.1 `head` that `read_response` has written. The block
 * is less than twice as large as `head`.
 */
void translate_response(Span head, Writer *to);

/* To and from backends ------------------------------------------------------------------------ */

/* The header list of a request for a backend. */
typedef struct {
    Field fields[BLOCK_FIELDS_MAX];
    size_t count;
    int wants_trailers; /* The head has `TE: trailers`. */
} RequestFields;

/* Fills `list` with the HTTP/2 fields for an HTTP/1.1 `head` that this proxy has composed, as
 * `translation.request_fields` does. Returns 1, or 0 to leave the request to Python.
 */
int list_request_fields(Span head, Span scheme, RequestFields *list);

/* What the head of a backend's response says about its body. */
typedef struct {
    long long length;       /* Its Content-Length; -1 if it has none. */
    int is_bodiless;        /* Its status allows no body. */
    int announces_trailers; /* It has a Trailer field. */
} DeclaredBody;

/* Writes the HTTP/1.1 status line and field lines for the `fields` of a final response, as
 * `translation.response_lines` does, and fills in `*body`. The output exceeds `header_list_bytes`
 * by at most STATUS_LINES_BYTES_MAX.
 *
 * Returns 1, or 0 to leave the response to Python; then an exception may be set.
 */
int write_response_lines(const Field *fields, size_t count, Writer *to, DeclaredBody *body);

/* Returns whether these response trailers may be forwarded to a client unchanged. The result is
 * also 0 if an exception is set.
 */
int are_forwardable_trailers(const Field *fields, size_t count);
