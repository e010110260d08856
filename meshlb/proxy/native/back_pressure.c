#include "back_pressure.h"

#include "python_objects.h"
#include "sockets.h"

static int
watch_stalled_backend(FastPath *self, Flight *flight)
{
    flight->stall.has_changed_backend = 1;
    if (!flight->is_answering)
        return watch_for(self, flight->upstream_fd, READABLE | EPOLLOUT);
    /* See `Upstream.pause`. Whatever follows a complete response is out of turn. */
    flight->response.closes |= flight->response.idle_s || flight->response.rest.is_over;
    /* A hang-up is always reported, and this makes that happen only once. */
    return watch_for(self, flight->upstream_fd, EPOLLONESHOT);
}

int
stall(FastPath *self, Flight *flight, Span unsent)
{
    assert(unsent.size && is_sent(flight) && !is_stalled(flight));
    /* A connection that many streams share cannot pause. */
    int may_stall = !flight->backend.stream.id &&
                    (flight->is_answering ? !flight->is_buffered : !flight->stream.id);
    char *kept = may_stall ? PyMem_Malloc(unsent.size) : NULL;
    if (kept == NULL)
        return resume_python_with(self, flight, unsent);
    memcpy(kept, unsent.at, unsent.size);
    flight->stall = (Stall){.memory = kept, .unsent = {kept, unsent.size}};
    self->stalled_flights++;
    /* A window often opens before the backend sends more, so its socket is left alone so far. */
    if (flight->stream.id)
        return 0;
    return watch_stalled_client(self, flight) < 0 ? -1 : watch_stalled_backend(self, flight);
}

int
take_stalled_event(FastPath *self, Flight *flight, int fd, uint32_t mask)
{
    int is_of_backend = fd == flight->upstream_fd;
    if (flight->is_answering && is_of_backend)
        return !flight->stall.has_changed_backend && watch_stalled_backend(self, flight) < 0 ? -1
                                                                                             : 1;
    Span *unsent = &flight->stall.unsent;
    PyObject *receiver = flight->is_answering ? flight->connection : flight->upstream;
    ssize_t sent = mask == EPOLLOUT ? send_to(receiver, *unsent) : 0;
    if (is_early(sent))
        return 1;
    if (sent <= 0) /* Python gets the event in the next batch, if it still watches for it. */
        return resume_python(self, flight) < 0 ? -1 : 1;
    flight->progress_at = self->now_s;
    note_progress(self, receiver);
    *unsent = without_first(*unsent, sent);
    return !unsent->size && end_stall(self, flight) < 0 ? -1 : 1;
}
