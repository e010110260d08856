#include "back_pressure.h"

#include "python_objects.h"
#include "sockets.h"

/* Changes the epoll events of the backend's socket for a stall: a wait until a slow client or
 * backend has accepted the bytes of the previous read. Returns 0, or -1 with an exception set.
 */
static int
watch_stalled_backend(FastPath *self, Exchange *exchange)
{
    exchange->stall.has_changed_backend_events = 1;
    if (!exchange->response_started) /* The backend is the slow side: wait until it accepts more. */
        return watch_for(self, exchange->upstream_fd, READABLE | EPOLLOUT);

    /* The client is the slow side. Do not reuse the backend connection if the backend has stated an
     * idle time-out, which may run during the pause (see `Upstream.pause`). Nor if the response is
     * complete, because whatever follows it is unsolicited. */
    exchange->response.closes_connection |=
        exchange->response.idle_s || exchange->response.body_state.is_complete;
    /* Stop reading. Epoll always reports a hang-up, but with EPOLLONESHOT it does so only once. */
    return watch_for(self, exchange->upstream_fd, EPOLLONESHOT);
}

int
begin_stall(FastPath *self, Exchange *exchange, Span unsent)
{
    assert(unsent.size && is_request_sent(exchange) && !is_stalled(exchange));
    /* Stalling pauses the connection that the bytes come from, which is impossible if HTTP/2
     * streams share it. (`stream` is the client's stream, and an id is 0 with HTTP/1.1.) A response
     * that has to be buffered is also left to Python.
     */
    int may_stall =
        !exchange->backend_http2.stream.id &&
        (exchange->response_started ? !exchange->needs_response_buffering : !exchange->stream.id);
    char *copy = may_stall ? PyMem_Malloc(unsent.size) : NULL;
    if (copy == NULL)
        return hand_off_with_unsent(self, exchange, unsent);
    memcpy(copy, unsent.at, unsent.size);
    exchange->stall = (Stall){.memory = copy, .unsent = {copy, unsent.size}};
    self->stalled_exchanges++;
    /* The flow-control window of an HTTP/2 client often opens before the backend sends more. So the
     * backend's socket is paused only at its next event.
     */
    if (exchange->stream.id)
        return 0;
    return watch_stalled_client(self, exchange) < 0 ? -1 : watch_stalled_backend(self, exchange);
}

int
report_upload_error(FastPath *self, Exchange *exchange)
{
    if (errno != ECONNRESET && errno != ETIMEDOUT)
        return 0;
    return call_python(self, exchange->upstream, "mark_lost_in_upload", NULL);
}

int
on_stalled_event(FastPath *self, Exchange *exchange, int fd, uint32_t mask)
{
    int is_backend_event = fd == exchange->upstream_fd;
    if (exchange->response_started && is_backend_event) {
        /* The client has yet to accept the previous read, so pause the backend. */
        if (!exchange->stall.has_changed_backend_events &&
            watch_stalled_backend(self, exchange) < 0)
            return -1;
        return 1;
    }

    Span *unsent = &exchange->stall.unsent;
    PyObject *receiver = exchange->response_started ? exchange->connection : exchange->upstream;
    ssize_t sent = mask == EPOLLOUT ? send_to(receiver, *unsent) : 0;
    if (would_block(sent))
        return 1;
    if (sent < 0 && !exchange->response_started && report_upload_error(self, exchange) < 0)
        return -1;
    /* Python handles a failed send, and any event other than "writable". It gets the event in the
     * next batch, if it still watches for it. */
    if (sent <= 0)
        return hand_off_to_python(self, exchange) < 0 ? -1 : 1;

    exchange->progress_at = self->now_s;
    note_progress(self, receiver);
    *unsent = without_first(*unsent, sent);
    return !unsent->size && end_stall(self, exchange) < 0 ? -1 : 1;
}
