/* Handles a client's HTTP/2 frames that affect none of its open streams, such as SETTINGS and PING.
 *
 * These are the valid cases of `Http2Session._receive_frame`; Python reports any protocol error.
 * This file does no I/O.
 */

#pragma once

#include "../structs/http2.h"
#include "syntax.h"

/* Returns whether any stream is open, in C (a lent stream) or in Python. */
static inline int
has_streams(const Http2Session *session)
{
    return session->lent_streams || PyDict_GET_SIZE(session->streams);
}

/* Returns a borrowed reference to the open stream with this id if Python has it, or else NULL. */
PyObject *find_python_stream(const Http2Session *session, uint32_t stream_id);

/* Counts a frame that advances no request, as protection against floods. Returns 1, or 0 without
 * counting if the limit is reached; then Python has to get the frame, and decides whether it is a
 * flood.
 */
int count_useless_frame(Http2Session *session);

/* Applies `frame`, which affects no stream that C carries. Returns 1, or 0 to leave it to Python;
 * then nothing has changed.
 */
int apply_control_frame(Http2Session *session, const Frame *frame);

/* Returns whether `frame` is a PING or SETTINGS that has to be acknowledged, and sets `*payload` to
 * the payload of that acknowledgement.
 */
int needs_ack(const Frame *frame, Span *payload);
