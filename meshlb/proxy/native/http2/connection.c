/* Reads the frames of an HTTP/2 client, and handles the common ones in C; Python gets the others.
 *
 * The client's connection is a Python object or, until Python is needed, only a C struct
 * (`HttpClient`). An exchange is a request with its response that C carries.
 */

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

/* Returns the exchange that has `stream_id` on the client connection `fd`, or NULL. */
static Exchange *
find_exchange_by_stream(FastPath *self, int fd, uint32_t stream_id)
{
    Exchange *exchange = exchange_at(self, fd);
    while (exchange != NULL && exchange->stream.id != stream_id)
        exchange = exchange->next;
    return exchange;
}

/* Fills in `client`, and returns whether C may handle the frames of `connection` now. */
static int
prepare_eligible_http2_client(Client *client, int fd, PyObject *connection)
{
    Http2Session *session = session_of(connection);
    const HttpClient *client_struct = native_client_of(&connection);
    if (is_closed(connection))
        return 0;
    if (client_struct != NULL)
        return prepare_eligible_client(client, fd, connection, client_struct->opening->context,
                                       client_struct->address, boolean(client_struct->is_secure));
    /* Python handles a connection that is shutting down, or is in the middle of a header block. */
    return prepare_eligible_client(client, fd, connection, GET(http2, context, connection),
                                   GET(http2, client, connection),
                                   GET(http2, secure, connection)) &&
           !session->is_closing && !session->has_sent_goaway && !session->has_received_goaway &&
           !session->_block_stream_id;
}

/* Handles a frame that affects no stream in C, and acknowledges it if necessary. Returns 1, 0 to
 * leave it to Python, or -1 with an exception set.
 */
static int
on_control_frame(FastPath *self, PyObject *connection, const Frame *frame)
{
    if (frame->type == WINDOW_UPDATE && has_python_writers(connection))
        return 0; /* Streams in Python may be waiting for the window to open. */
    if (!apply_control_frame(session_of(connection), frame))
        return 0;
    return acknowledge_frame(self, connection, frame);
}

/* Closes the connection of a client that is only a C struct, if it has no open stream, and
 * `*frames` are all GOAWAY; they are consumed. Returns 1, 0 to leave them to Python, or -1 with an
 * exception set.
 */
static int
on_goaway(FastPath *self, PyObject *connection, Span *frames)
{
    const Http2Session *session = session_of(connection);
    if (!session->has_settings || has_streams(session) || !are_goaways(*frames))
        return 0;
    if (flush_frames(self, connection) < 0)
        return -1;

    /* If the client has yet to acknowledge some bytes, Python waits for that before it closes. */
    HttpClient *client_struct = native_client_of(&connection);
    if (client_struct == NULL || unacked_bytes_of(client_struct))
        return 0;
    *frames = without_first(*frames, frames->size);
    return close_http_client(self, client_struct, /* with_reset */ 0) < 0 ? -1 : 1;
}

/* Applies a WINDOW_UPDATE for the stream of `exchange`. Returns 1, or 0 to leave it to Python. */
static int
on_stream_window_update(PyObject *connection, Exchange *exchange, const Frame *frame)
{
    Http2Session *session = session_of(connection);
    long increment = window_increment_of(frame);
    long long window = (long long)increment + exchange->stream.send_window;
    if (!increment || window > WINDOW_MAX)
        return 0; /* Python reports the protocol error. */
    /* An update beyond the initial window counts towards the flood limit on frames that advance no
     * request. It is still common: Firefox enlarges the window of each request at once.
     */
    int done = window > session->_initial_send_window ? count_useless_frame(session) : 1;
    if (done > 0)
        exchange->stream.send_window = window;
    return done;
}

/* Handles `frame`, the first of `*frames`, and removes it from them, perhaps with further DATA
 * frames of its stream. `exchange` is that of its stream, or NULL. Returns 1, 0 to leave the frame
 * to Python, or -1 with an exception set.
 */
static int
on_client_frame(FastPath *self, const Client *client, const Frame *frame, Exchange *exchange,
                Span *frames)
{
    if (frame->type == GOAWAY)
        return on_goaway(self, client->connection, frames);
    if (frame->type == DATA)
        return exchange != NULL ? on_data_frames(self, exchange, frames)
                                : on_websocket_data_frame(self, client, frame, frames);

    Span after_frame = without_first(*frames, frame->raw.size);
    int done = 0;
    if (frame->type == HEADERS)
        done = on_headers_frame(self, client, frame, &after_frame);
    else if (exchange == NULL)
        done = on_control_frame(self, client->connection, frame);
    else if (frame->type == WINDOW_UPDATE)
        done = on_stream_window_update(client->connection, exchange, frame);
    if (done > 0)
        *frames = after_frame;
    return done;
}

/* Returns whether `frames` reset a stream that was not open before them. Such frames are left to
 * Python, which does not even start a request that is cancelled in the same read.
 */
static int
cancels_new_request(const Http2Session *session, Span frames)
{
    Frame frame;
    while (next_frame(&frames, &frame))
        if (frame.type == RST_STREAM && frame.stream_id > session->_last_peer_stream_id)
            return 1;
    return 0;
}

/* Hands all exchanges of the client off to Python, and then passes it the bytes from `begin` to
 * `end`. Returns 0, or -1 with an exception set.
 */
static int
pass_all_to_python(FastPath *self, int fd, PyObject *connection, const char *begin, const char *end)
{
    return hand_off_all_to_python(self, fd) < 0
               ? -1
               : pass_frames_to_python(self, connection, &begin, end);
}

/* Handles the end of a read: the frames from `pending_from` on, which Python has yet to get, and
 * then `incomplete`, an incomplete frame that may be empty. Returns 0, or -1 with an exception set.
 */
static int
finish_read(FastPath *self, int fd, PyObject *connection, const char *pending_from, Span incomplete)
{
    Frame frame;
    if (!read_frame_header(incomplete, &frame) || frame.type != DATA ||
        find_exchange_by_stream(self, fd, frame.stream_id) == NULL)
        return pass_frames_to_python(self, connection, &pending_from,
                                     incomplete.at + incomplete.size);

    /* This is a DATA frame of a stream in C, so keep it from Python. Python would not know the
     * stream, and would apply the time-out for a request head to the frame. */
    if (pass_frames_to_python(self, connection, &pending_from, incomplete.at) < 0)
        return -1;
    Http2Session *session = session_of(connection);
    if (!session->_block_stream_id)
        session->completed_reads++; /* A change of this counter cancels that time-out. */
    return keep_incomplete_frame(session, incomplete);
}

/* Returns a monotonic time in seconds, to within some milliseconds. This needs no system call. */
static inline double
coarse_time(void)
{
    struct timespec now = {0, 0};
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

/* Handles the `bytes` from a client, which begin with a frame or with the connection preface.
 * Returns 0, or -1 with an exception set.
 *
 * Consecutive frames that C does not handle are collected, and passed to Python in one call. That
 * happens before C handles a later frame, so the order is kept.
 */
static int
dispatch_client_frames(FastPath *self, Client *client, Span bytes)
{
    int fd = client->fd;
    PyObject *connection = client->connection;
    Http2Session *session = session_of(connection);
    Span frames = bytes;
    Span preface = span_of(session->_expected_preface); /* Empty once it has arrived. */
    if (preface.size && begins_with(frames, preface)) {
        frames = without_first(frames, preface.size);
        Py_SETREF(session->_expected_preface, Py_NewRef(self->empty_bytes));
        session->completed_reads++;
    }
    const char *pending_from = frames.at; /* The start of the frames that Python has yet to get. */
    const char *end = frames.at + frames.size;
    /* If the preface is still expected, it is incomplete or wrong. */
    if (PyBytes_GET_SIZE(session->_expected_preface) || cancels_new_request(session, frames))
        return pass_all_to_python(self, fd, connection, pending_from, end);

    Frame frame;
    double time_slice_ends_at = coarse_time() + TIME_SLICE_S_MAX;
    for (Span after_frame = frames; next_frame(&after_frame, &frame); after_frame = frames) {
        int is_stream_frame = frame.type == DATA || frame.type == HEADERS ||
                              frame.type == WINDOW_UPDATE || frame.type == RST_STREAM;
        int opens_stream = frame.type == HEADERS && frame.stream_id > session->_last_peer_stream_id;
        /* After the time slice, Python defers further requests so that other clients get served. */
        if (opens_stream && coarse_time() >= time_slice_ends_at)
            return pass_all_to_python(self, fd, connection, pending_from, end);

        int has_exchange = is_stream_frame && !opens_stream &&
                           find_exchange_by_stream(self, fd, frame.stream_id) != NULL;
        /* A control frame that follows a frame for Python goes there too, which saves a call. */
        int is_control = frame.type != DATA && frame.type != HEADERS && pending_from == frames.at;
        int may_handle_in_c =
            opens_stream || has_exchange || is_control ||
            (frame.type == DATA && find_websocket(session, frame.stream_id) != NULL);
        if (may_handle_in_c && pending_from < frames.at) {
            if (pass_frames_to_python(self, connection, &pending_from, frames.at) < 0)
                return -1;
            /* Those frames may have ended the connection, or begun a header block. */
            if (!prepare_eligible_http2_client(client, fd, connection))
                return pass_all_to_python(self, fd, connection, pending_from, end);
        }

        /* Python may have taken the exchange over meanwhile; then it gets this frame too. */
        Exchange *exchange =
            has_exchange ? find_exchange_by_stream(self, fd, frame.stream_id) : NULL;
        int has_lost_exchange = has_exchange && exchange == NULL;
        int done = 0;
        if (may_handle_in_c && !has_lost_exchange && (session->has_settings || is_control))
            done = on_client_frame(self, client, &frame, exchange, &frames);
        if (done < 0)
            return -1;
        if (done) {
            pending_from = frames.at;
            session->completed_reads++;
            if (!prepare_eligible_http2_client(client, fd, connection))
                return pass_all_to_python(self, fd, connection, pending_from, end);
            continue;
        }

        /* The frame is left to Python, which first needs the exchanges that it affects. New
         * settings may change the windows of all streams. */
        if ((exchange != NULL && hand_off_to_python(self, exchange) < 0) ||
            (frame.type == SETTINGS && !(frame.flags & ACK) &&
             hand_off_all_to_python(self, fd) < 0))
            return -1;
        frames = after_frame;
    }
    return finish_read(self, fd, connection, pending_from, frames);
}

int
receive_frames(FastPath *self, int fd, PyObject *connection)
{
    Client client;
    if (!prepare_eligible_http2_client(&client, fd, connection) ||
        !may_read_frames(session_of(connection)))
        return 0;
    Span bytes;
    ssize_t size = read_frames(self, connection, self->frames, &bytes);
    if (would_block(size))
        return 1;

    /* If the client has disconnected, C can close a struct without streams by itself. */
    HttpClient *client_struct = native_client_of(&connection);
    if (size <= 0 && client_struct != NULL && !has_streams(client_struct->session))
        return close_http_client(self, client_struct, /* with_reset */ 1) < 0 ? -1 : 1;
    if (size <= 0)
        return pass_read_to_python(self, connection, size);

    /* The frames may have opened windows for which stalled responses wait. */
    int failed =
        dispatch_client_frames(self, &client, bytes) < 0 || continue_stalled_streams(self, fd) < 0;
    return failed ? -1 : 1;
}

int
begin_http2(FastPath *self, HttpClient *client, Http2Session *session)
{
    client->session = (Http2Session *)Py_NewRef(session);
    /* If TLS is holding back a session ticket, the client's first data has already arrived. Then
     * the ticket and our frames can go out in one `send`, after that data is read.
     */
    return client->records->unsent != NULL ? 0 : flush_frames(self, (PyObject *)client);
}

int
receive_native_frames(FastPath *self, HttpClient *client)
{
    /* `begin_http2` may have left our first frames unsent, so flush after this batch of events. */
    if (!client->session->has_settings &&
        PyList_Append(self->unflushed_connections, (PyObject *)client) < 0)
        return -1;
    /* The frames may begin requests, whose time-outs have to be checked. */
    if (check_http_client_by(client, self->now_s + client->opening->recheck_s) < 0)
        return -1;
    return receive_frames(self, client->fd, (PyObject *)client);
}
