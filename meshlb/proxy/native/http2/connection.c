#include "connection.h"

#include "../exchange.h"
#include "../http1_exchange.h"
#include "../python_objects.h"
#include "../sockets.h"
#include "../span.h"
#include "../tls.h"
#include "control.h"
#include "exchange.h"
#include "session.h"
#include "syntax.h"
#include "tunnel.h"

#include <time.h>

static Exchange *
find_stream(FastPath *self, int fd, uint32_t stream_id)
{
    Exchange *exchange = exchange_at(self, fd);
    while (exchange != NULL && exchange->stream.id != stream_id)
        exchange = exchange->next;
    return exchange;
}

/* Fills `client`; 0 if Python has to read all frames of `connection`. */
static int
find_http2_client(Client *client, int fd, PyObject *connection)
{
    Http2Session *session = session_of(connection);
    const HttpClient *native = struct_in(&connection);
    if (is_closed(connection))
        return 0;
    if (native != NULL)
        return find_client(client, fd, connection, native->opening->context, native->address,
                           boolean(native->is_secure));
    return find_client(client, fd, connection, GET(http2, context, connection),
                       GET(http2, client, connection), GET(http2, secure, connection)) &&
           !session->is_closing && !session->has_sent_goaway && !session->has_received_goaway &&
           !session->_block_of;
}

/* Takes a frame that concerns no open stream. */
static int
take_control_frame(FastPath *self, PyObject *connection, const Frame *frame)
{
    if (frame->kind == WINDOW_UPDATE && has_python_writers(connection))
        return 0; /* Streams in Python may wait for it. */
    return apply_control_frame(session_of(connection), frame)
               ? acknowledge_frame(self, connection, frame)
               : 0;
}

/* Closes the struct of a client that leaves with `*frames`, and takes them off. */
static int
take_goaway(FastPath *self, PyObject *connection, Span *frames)
{
    const Http2Session *session = session_of(connection);
    if (!session->has_settings || has_streams(session) || !are_goaways(*frames))
        return 0;
    if (send_frames(self, connection) < 0)
        return -1;
    HttpClient *native = struct_in(&connection);
    if (native == NULL || bytes_owed_to(native)) /* Python waits for their delivery. */
        return 0;
    *frames = without_first(*frames, frames->size);
    return close_http_client(self, native, 0) < 0 ? -1 : 1;
}

/* Applies a WINDOW_UPDATE of `exchange`. */
static int
take_window_update(PyObject *connection, Exchange *exchange, const Frame *frame)
{
    Http2Session *session = session_of(connection);
    long by = increment_of(frame);
    long long window = (long long)by + exchange->stream.send_window;
    if (!by || window > WINDOW_MAX)
        return 0;
    /* Firefox widens the window of each request at once. */
    int done = window > session->_first_send_window ? count_useless(session) : 1;
    if (done > 0)
        exchange->stream.send_window = window;
    return done;
}

/* Takes `frame`, which `*frames` begins with, off `*frames`; perhaps with some frames behind it. */
static int
take_frame(FastPath *self, const Client *client, const Frame *frame, Exchange *exchange,
           Span *frames)
{
    if (frame->kind == GOAWAY)
        return take_goaway(self, client->connection, frames);
    if (frame->kind == DATA)
        return exchange != NULL ? take_data(self, exchange, frames)
                                : take_message(self, client, frame, frames);
    Span behind = without_first(*frames, frame->whole.size);
    int done = frame->kind == HEADERS ? take_headers(self, client, frame, &behind)
               : exchange == NULL     ? take_control_frame(self, client->connection, frame)
               : frame->kind == WINDOW_UPDATE
                   ? take_window_update(client->connection, exchange, frame)
                   : 0;
    if (done > 0)
        *frames = behind;
    return done;
}

/* Returns whether `frames` cancel a request that they also begin. Python then does not begin it. */
static int
cancels_new_request(const Http2Session *session, Span frames)
{
    Frame frame;
    while (next_frame(&frames, &frame))
        if (frame.kind == RST_STREAM && frame.stream_id > session->_latest)
            return 1;
    return 0;
}

/* Passes everything from `begin` to `end` to Python, after all exchanges; -1 with an exception. */
static int
pass_everything(FastPath *self, int fd, PyObject *connection, const char *begin, const char *end)
{
    return resume_python_with_all(self, fd) < 0 ? -1 : pass_frames(self, connection, &begin, end);
}

/* Deals with the bytes from `begin` on, which end with `rest`, an incomplete frame. -1 with an
 * exception. */
static int
pass_rest(FastPath *self, int fd, PyObject *connection, const char *begin, Span rest)
{
    Frame frame;
    if (!read_frame_head(rest, &frame) || frame.kind != DATA ||
        find_stream(self, fd, frame.stream_id) == NULL)
        return pass_frames(self, connection, &begin, rest.at + rest.size);
    /* Python would not know the stream, and would give the frame no more time than a head. */
    if (pass_frames(self, connection, &begin, rest.at) < 0)
        return -1;
    Http2Session *session = session_of(connection);
    if (!session->_block_of)
        session->completed++;
    return keep_incomplete(session, rest);
}

/* Returns monotonic seconds, to within some milliseconds. This needs no system call. */
static inline double
coarse_time(void)
{
    struct timespec now = {0, 0};
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

/* Handles `bytes` of a client, from the start of a frame or of the preface; -1 with an
 * exception. */
static int
take_frames(FastPath *self, Client *client, Span bytes)
{
    int fd = client->fd;
    PyObject *connection = client->connection;
    Http2Session *session = session_of(connection);
    Span frames = bytes, preface = span_of(session->_awaits);
    if (preface.size && begins_with(frames, preface)) {
        frames = without_first(frames, preface.size);
        Py_SETREF(session->_awaits, Py_NewRef(self->no_bytes));
        session->completed++;
    }
    const char *for_python = frames.at,
               *end = frames.at + frames.size; /* Python has yet to get these. */
    if (PyBytes_GET_SIZE(session->_awaits) || cancels_new_request(session, frames))
        return pass_everything(self, fd, connection, for_python, end);
    Frame frame;
    double until = coarse_time() + TURN_S_MAX;
    for (Span behind = frames; next_frame(&behind, &frame); behind = frames) {
        int is_of_stream = frame.kind == DATA || frame.kind == HEADERS ||
                           frame.kind == WINDOW_UPDATE || frame.kind == RST_STREAM;
        int is_new = frame.kind == HEADERS && frame.stream_id > session->_latest;
        if (is_new && coarse_time() >= until) /* Python lets the other requests wait. */
            return pass_everything(self, fd, connection, for_python, end);
        int has_exchange =
            is_of_stream && !is_new && find_stream(self, fd, frame.stream_id) != NULL;
        /* Behind a frame for Python, a control frame goes there too, which saves a call. */
        int is_control = frame.kind != DATA && frame.kind != HEADERS && for_python == frames.at;
        int is_ours = is_new || has_exchange || is_control ||
                      (frame.kind == DATA && find_websocket(session, frame.stream_id) != NULL);
        if (is_ours && for_python < frames.at) {
            if (pass_frames(self, connection, &for_python, frames.at) < 0)
                return -1;
            if (!find_http2_client(client, fd, connection))
                return pass_everything(self, fd, connection, for_python, end);
        }
        Exchange *exchange = has_exchange ? find_stream(self, fd, frame.stream_id) : NULL;
        int done = 0;
        if (is_ours && (exchange != NULL) == has_exchange && (session->has_settings || is_control))
            done = take_frame(self, client, &frame, exchange, &frames);
        if (done < 0)
            return -1;
        if (done) {
            for_python = frames.at;
            session->completed++;
            if (!find_http2_client(client, fd, connection))
                return pass_everything(self, fd, connection, for_python, end);
            continue;
        }
        if ((exchange != NULL && resume_python(self, exchange) < 0) ||
            (frame.kind == SETTINGS && !(frame.flags & ACK) &&
             resume_python_with_all(self, fd) < 0))
            return -1;
        frames = behind;
    }
    return pass_rest(self, fd, connection, for_python, frames);
}

int
receive_frames(FastPath *self, int fd, PyObject *connection)
{
    Client client;
    if (!find_http2_client(&client, fd, connection) || !may_read_frames(session_of(connection)))
        return 0;
    Span bytes;
    ssize_t size = read_frames(self, connection, self->frames, &bytes);
    if (is_early(size))
        return 1;
    HttpClient *native = struct_in(&connection);
    if (size <= 0 && native != NULL && !has_streams(native->session))
        return close_http_client(self, native, 1) < 0 ? -1 : 1;
    if (size <= 0)
        return pass_read_to_python(self, connection, size);
    return take_frames(self, &client, bytes) < 0 || continue_stalled_streams(self, fd) < 0 ? -1 : 1;
}

int
begin_http2(FastPath *self, HttpClient *client, Http2Session *session)
{
    client->session = (Http2Session *)Py_NewRef(session);
    /* A ticket is only held back if data has arrived. Then one `send` after the next read will do.
     */
    return client->records->unsent != NULL ? 0 : send_frames(self, (PyObject *)client);
}

int
receive_native_frames(FastPath *self, HttpClient *client)
{
    if (!client->session->has_settings && PyList_Append(self->writers, (PyObject *)client) < 0)
        return -1;
    if (check_http_client_by(client, self->now_s + client->opening->recheck_s) < 0)
        return -1;
    return receive_frames(self, client->fd, (PyObject *)client);
}
