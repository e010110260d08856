#include "back_pressure.h"

#include "python_objects.h"
#include "sockets.h"

static int
watch_stalled_backend(FastPath *self, Exchange *exchange)
{
    exchange->stall.has_changed_backend = 1;
    if (!exchange->is_answering)
        return watch_for(self, exchange->upstream_fd, READABLE | EPOLLOUT);
    /* See `Upstream.pause`. Whatever follows a complete response is out of turn. */
    exchange->response.closes |= exchange->response.idle_s || exchange->response.rest.is_over;
    /* A hang-up is always reported, and this makes that happen only once. */
    return watch_for(self, exchange->upstream_fd, EPOLLONESHOT);
}

int
stall(FastPath *self, Exchange *exchange, Span unsent)
{
    assert(unsent.size && is_sent(exchange) && !is_stalled(exchange));
    /* A connection that many streams share cannot pause. */
    int may_stall = !exchange->backend.stream.id &&
                    (exchange->is_answering ? !exchange->is_buffered : !exchange->stream.id);
    char *kept = may_stall ? PyMem_Malloc(unsent.size) : NULL;
    if (kept == NULL)
        return resume_python_with(self, exchange, unsent);
    memcpy(kept, unsent.at, unsent.size);
    exchange->stall = (Stall){.memory = kept, .unsent = {kept, unsent.size}};
    self->stalled_exchanges++;
    /* A window often opens before the backend sends more, so its socket is left alone so far. */
    if (exchange->stream.id)
        return 0;
    return watch_stalled_client(self, exchange) < 0 ? -1 : watch_stalled_backend(self, exchange);
}

int
take_stalled_event(FastPath *self, Exchange *exchange, int fd, uint32_t mask)
{
    int is_of_backend = fd == exchange->upstream_fd;
    if (exchange->is_answering && is_of_backend)
        return !exchange->stall.has_changed_backend && watch_stalled_backend(self, exchange) < 0
                   ? -1
                   : 1;
    Span *unsent = &exchange->stall.unsent;
    PyObject *receiver = exchange->is_answering ? exchange->connection : exchange->upstream;
    ssize_t sent = mask == EPOLLOUT ? send_to(receiver, *unsent) : 0;
    if (is_early(sent))
        return 1;
    if (sent <= 0) /* Python gets the event in the next batch, if it still watches for it. */
        return resume_python(self, exchange) < 0 ? -1 : 1;
    exchange->progress_at = self->now_s;
    note_progress(self, receiver);
    *unsent = without_first(*unsent, sent);
    return !unsent->size && end_stall(self, exchange) < 0 ? -1 : 1;
}
