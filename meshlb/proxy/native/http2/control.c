#include "control.h"

#include "../python_objects.h"

PyObject *
find_python_stream(const Http2Session *session, uint32_t stream_id)
{
    PyObject *key = PyLong_FromUnsignedLong(stream_id);
    PyObject *stream = key == NULL ? NULL : PyDict_GetItem(session->streams, key);
    Py_XDECREF(key);
    return stream;
}

int
count_useless_frame(Http2Session *session)
{
    /* Such a frame advances no request. At the limit Python gets it, and decides whether it is part
     * of a flood. */
    if (session->useless_frames >= USELESS_FRAMES_MAX)
        return 0;
    session->useless_frames++;
    return 1;
}

/* Applies the payload of a SETTINGS frame, entirely or not at all. Returns 1, or 0 to leave it to
 * Python, as when it is invalid, or would change the windows of open streams.
 */
static int
apply_settings(Http2Session *session, Span payload)
{
    long long initial_window = session->_initial_send_window;
    long long streams_max = session->streams_max;
    double fields_bytes_max = session->fields_bytes_max;
    for (Setting setting; payload.size;) {
        if (!next_setting(&payload, &setting))
            return 0;
        if (setting.id == INITIAL_WINDOW_SIZE) {
            if (setting.value != initial_window && has_streams(session))
                return 0;
            initial_window = setting.value;
        }
        else if (setting.id == MAX_CONCURRENT_STREAMS)
            streams_max = setting.value;
        else if (setting.id == MAX_HEADER_LIST_SIZE)
            fields_bytes_max = setting.value;
    }
    if (!count_useless_frame(session))
        return 0;

    session->_initial_send_window = initial_window;
    session->streams_max = streams_max;
    session->fields_bytes_max = fields_bytes_max;
    session->has_settings = 1;
    return 1;
}

/* Applies a WINDOW_UPDATE for the connection. Returns 1, or 0 to leave it to Python. */
static int
on_connection_window_update(Http2Session *session, long increment)
{
    long long window = session->_send_window + increment;
    /* An update that only returns bytes that we have sent is needed. One that raises the window to
     * a new peak counts towards the flood limit.
     */
    if (!increment || window > WINDOW_MAX ||
        (window > session->_peak_send_window && !count_useless_frame(session)))
        return 0;
    session->_send_window = window;
    session->_peak_send_window = Py_MAX(window, session->_peak_send_window);
    return 1;
}

/* Returns whether `frame` is valid, and needs at most an acknowledgement. */
static int
is_valid_no_op(const Http2Session *session, const Frame *frame)
{
    uint32_t stream_id = frame->stream_id;
    size_t size = frame->payload.size;
    if (frame->type == PING)
        return !stream_id && size == PING_BYTES;
    /* A stream must not depend on itself. */
    if (frame->type == PRIORITY)
        return stream_id && size == PRIORITY_BYTES && read_uint31(frame->payload.at) != stream_id;
    /* These may arrive for a stream that has just ended, because the client sent them before it saw
     * the end of the response. The id has to be one that the client has used: odd, and not above
     * its latest.
     */
    if (frame->type == WINDOW_UPDATE || frame->type == RST_STREAM)
        return size == sizeof(uint32_t) && stream_id & 1 &&
               stream_id <= session->_last_peer_stream_id &&
               find_python_stream(session, stream_id) == NULL;
    /* Higher types are extensions, such as PRIORITY_UPDATE, and are ignored. */
    return frame->type > CONTINUATION;
}

int
apply_control_frame(Http2Session *session, const Frame *frame)
{
    assert(!session->_block_stream_id && !session->is_closing);
    if (frame->type == SETTINGS && !frame->stream_id) {
        if (frame->flags & ACK)
            return session->has_settings && !frame->payload.size && count_useless_frame(session);
        return apply_settings(session, frame->payload);
    }
    if (!session->has_settings)
        return 0; /* The first frame has to be SETTINGS; Python reports the error. */
    if (frame->type == WINDOW_UPDATE && !frame->stream_id)
        return on_connection_window_update(session, window_increment_of(frame));
    return is_valid_no_op(session, frame) && count_useless_frame(session);
}

int
needs_ack(const Frame *frame, Span *payload)
{
    *payload = frame->type == PING ? frame->payload : TEXT("");
    return (frame->type == PING || frame->type == SETTINGS) && !(frame->flags & ACK);
}
