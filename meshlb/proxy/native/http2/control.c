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
count_useless(Http2Session *session)
{
    if (session->useless_frames >= USELESS_FRAMES_MAX)
        return 0;
    session->useless_frames++;
    return 1;
}

/* Applies SETTINGS, unless they would change the windows of open streams. */
static int
apply_settings(Http2Session *session, Span payload)
{
    long long window = session->_first_send_window, streams_max = session->streams_max;
    double fields_bytes_max = session->fields_bytes_max;
    for (Setting setting; payload.size;) {
        if (!next_setting(&payload, &setting))
            return 0;
        if (setting.name == INITIAL_WINDOW_SIZE) {
            if (setting.value != window && has_streams(session))
                return 0;
            window = setting.value;
        }
        else if (setting.name == MAX_CONCURRENT_STREAMS)
            streams_max = setting.value;
        else if (setting.name == MAX_HEADER_LIST_SIZE)
            fields_bytes_max = setting.value;
    }
    if (!count_useless(session))
        return 0;
    session->_first_send_window = window;
    session->streams_max = streams_max;
    session->fields_bytes_max = fields_bytes_max;
    session->has_settings = 1;
    return 1;
}

static int
widen_send_window(Http2Session *session, long by)
{
    long long window = session->_send_window + by;
    if (!by || window > WINDOW_MAX ||
        (window > session->_widest_send_window && !count_useless(session)))
        return 0;
    session->_send_window = window;
    session->_widest_send_window = Py_MAX(window, session->_widest_send_window);
    return 1;
}

/* Returns whether `frame` is valid, and needs no more than perhaps an acknowledgement. */
static int
is_without_effect(const Http2Session *session, const Frame *frame)
{
    uint32_t id = frame->stream_id;
    size_t size = frame->payload.size;
    if (frame->kind == PING)
        return !id && size == PING_BYTES;
    if (frame->kind == PRIORITY)
        return id && size == PRIORITY_BYTES && read_number(frame->payload.at) != id;
    /* These cross the end of their response on the way. */
    if (frame->kind == WINDOW_UPDATE || frame->kind == RST_STREAM)
        return size == sizeof(uint32_t) && id & 1 && id <= session->_latest &&
               find_python_stream(session, id) == NULL;
    return frame->kind > CONTINUATION; /* An extension, such as PRIORITY_UPDATE. */
}

int
apply_control_frame(Http2Session *session, const Frame *frame)
{
    assert(!session->_block_of && !session->is_closing);
    if (frame->kind == SETTINGS && !frame->stream_id)
        return frame->flags & ACK
                   ? session->has_settings && !frame->payload.size && count_useless(session)
                   : apply_settings(session, frame->payload);
    if (!session->has_settings)
        return 0;
    if (frame->kind == WINDOW_UPDATE && !frame->stream_id)
        return widen_send_window(session, increment_of(frame));
    return is_without_effect(session, frame) && count_useless(session);
}

int
awaits_ack(const Frame *frame, Span *payload)
{
    *payload = frame->kind == PING ? frame->payload : TEXT("");
    return (frame->kind == PING || frame->kind == SETTINGS) && !(frame->flags & ACK);
}
