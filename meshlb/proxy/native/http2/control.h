/* The frames of a client that concern none of its open streams, such as SETTINGS and PING.
 *
 * This does the valid cases of `Http2Session._receive_frame`, and knows no sockets.
 */

#pragma once

#include "../structs/http2.h"
#include "syntax.h"

/* Returns whether a stream is open, here or in Python. */
static inline int
has_streams(const Http2Session *session)
{
    return session->lent_streams || PyDict_GET_SIZE(session->streams);
}

/* Returns the open stream with this number that Python has; NULL if there is none. */
PyObject *find_python_stream(const Http2Session *session, uint32_t stream_id);

/* Counts a frame without effect; 0: the client has sent too many, and Python judges it. */
int count_useless(Http2Session *session);

/* Applies `frame`, whose stream is not an exchange; 0: it is for Python, and nothing has changed.
 */
int apply_control_frame(Http2Session *session, const Frame *frame);

/* Returns whether the client awaits a frame of the same kind with ACK, and finds its payload. */
int awaits_ack(const Frame *frame, Span *payload);
