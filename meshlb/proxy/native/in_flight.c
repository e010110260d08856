/* Tracks the exchanges (requests with their responses) that C carries, and hands them off to
 * Python. The public functions are described in `in_flight.h`.
 *
 * `self->exchanges` is indexed by descriptor, and holds the heads of two kinds of list, newest
 * first. A client's list is doubly linked by `next` and `previous`; a backend connection's list is
 * singly linked by `next_on_upstream`. An exchange is in its client's list, and once it has an
 * `upstream` also in that connection's list. Released exchanges go to the free list
 * `self->free_exchanges`, which is linked by `next`.
 *
 * An exchange is stalled while it keeps bytes that a slow client or backend has yet to accept. Its
 * `stream` is the client's HTTP/2 stream, whose id is 0 with HTTP/1.1.
 */

#include "in_flight.h"

int
make_buffers(FastPath *self)
{
    size_t frame_bytes = FRAME_HEAD_BYTES + FRAME_BYTES_MAX;
    self->events = PyMem_Calloc(BATCH_EVENTS_MAX, sizeof(*self->events));
    /* `backend_hpack_strings` has to hold both a head and its trailers. */
    if (!allocate_buffer(&self->frames, frame_bytes + READ_BYTES) ||
        !allocate_buffer(&self->out, out_buffer_bytes()) ||
        !allocate_buffer(&self->translated, READ_BYTES) ||
        !allocate_buffer(&self->hpack_strings, 2 * frame_bytes) ||
        !allocate_buffer(&self->lb_cookies_buffer, SESSION_CACHE_KEY_BYTES_MAX) ||
        !allocate_buffer(&self->backend_frames, frame_bytes + READ_BYTES) ||
        !allocate_buffer(&self->backend_hpack_strings, 4 * frame_bytes) ||
        !allocate_buffer(&self->content, READ_BYTES) || self->events == NULL ||
        !make_scratch(&self->scratch)) {
        PyErr_NoMemory();
        return -1;
    }
    /* The space before `in` is for an incomplete HTTP/2 frame of an earlier read. */
    self->in = self->frames.at + self->frames.size - READ_BYTES;
    return 0;
}

void
free_buffers(FastPath *self)
{
    void *allocations[] = {self->frames.at,
                           self->out.at,
                           self->translated.at,
                           self->hpack_strings.at,
                           self->lb_cookies_buffer.at,
                           self->backend_frames.at,
                           self->backend_hpack_strings.at,
                           self->content.at,
                           self->events,
                           self->datagrams};
    for (size_t i = 0; i < Py_ARRAY_LENGTH(allocations); i++)
        PyMem_Free(allocations[i]);
    free_scratch(&self->scratch);
}

/* Grows `self->exchanges` to include `fd`. Returns 0 on success, or -1 if memory runs out; it sets
 * no exception. */
static int
grow_exchange_table(FastPath *self, int fd)
{
    if ((size_t)fd < self->exchanges_capacity)
        return 0;
    size_t capacity = (size_t)fd * 2 + 64;
    Exchange **exchanges = PyMem_Realloc(self->exchanges, capacity * sizeof(*exchanges));
    if (exchanges == NULL)
        return -1;
    memset(exchanges + self->exchanges_capacity, 0,
           (capacity - self->exchanges_capacity) * sizeof(*exchanges));
    self->exchanges = exchanges;
    self->exchanges_capacity = capacity;
    return 0;
}

/* Makes sure that the free list begins with an exchange that can hold `head_bytes`. Unlike
 * `grow_exchange_table`, it returns a boolean: 1 on success, or 0 if memory runs out (no
 * exception).
 */
static inline int
prepare_free_exchange(FastPath *self, size_t head_bytes)
{
    if (self->free_exchanges == NULL &&
        (self->free_exchanges = PyMem_Calloc(1, sizeof(Exchange))) == NULL)
        return 0;
    Exchange *exchange = self->free_exchanges;
    if (exchange->head == NULL || exchange->head_capacity_bytes < head_bytes) {
        char *head = PyMem_Realloc(exchange->head, head_bytes);
        if (head == NULL)
            return 0;
        exchange->head = head;
        exchange->head_capacity_bytes = head_bytes;
    }
    return 1;
}

Exchange *
reserve_exchange(FastPath *self, int client_fd, int upstream_fd, Span head)
{
    if (grow_exchange_table(self, Py_MAX(client_fd, upstream_fd)) < 0 ||
        !prepare_free_exchange(self, head.size))
        return NULL;
    Exchange *reserved = self->free_exchanges;
    self->free_exchanges = reserved->next;
    memcpy(reserved->head, head.at, head.size);
    reserved->head_bytes = head.size;
    return reserved;
}

void
recycle_exchange(FastPath *self, Exchange *exchange)
{
    if (exchange == NULL)
        return;
    exchange->next = self->free_exchanges;
    self->free_exchanges = exchange;
}

Exchange *
activate_exchange(FastPath *self, Exchange *exchange, int client_fd)
{
    assert((size_t)client_fd < self->exchanges_capacity);
    Exchange *older = self->exchanges[client_fd];
    /* Reset all fields, except for the copy of the head that `reserve_exchange` has made. */
    *exchange = (Exchange){.request_at = self->now_s,
                           .progress_at = self->now_s,
                           .client_fd = client_fd,
                           .upstream_fd = -1,
                           .head = exchange->head,
                           .head_bytes = exchange->head_bytes,
                           .head_capacity_bytes = exchange->head_capacity_bytes,
                           .next = older};
    if (older != NULL)
        older->previous = exchange;
    return self->exchanges[client_fd] = exchange;
}

void
attach_upstream(FastPath *self, Exchange *exchange, PyObject *upstream, int upstream_fd)
{
    assert(exchange->upstream == NULL);
    assert((size_t)upstream_fd < self->exchanges_capacity && upstream_fd != exchange->client_fd);
    exchange->upstream = upstream;
    exchange->upstream_fd = upstream_fd;
    exchange->sent_in_batch = self->batch;
    exchange->next_on_upstream = self->exchanges[upstream_fd];
    self->exchanges[upstream_fd] = exchange;
}

/* Frees the bytes of the stall, but leaves the events of the sockets as they are. */
static void
free_stall(FastPath *self, Exchange *exchange)
{
    assert(is_stalled(exchange) && self->stalled_exchanges > 0);
    PyMem_Free(exchange->stall.memory);
    exchange->stall = (Stall){0};
    self->stalled_exchanges--;
}

int
watch_for(FastPath *self, int fd, uint32_t events)
{
    struct epoll_event event = {events, {.u64 = 0}};
    event.data.fd = fd;
    if (epoll_ctl(self->epoll_fd, EPOLL_CTL_MOD, fd, &event) == 0)
        return 0;
    PyErr_SetFromErrno(PyExc_OSError);
    return -1;
}

int
watch_stalled_client(FastPath *self, const Exchange *exchange)
{
    assert(is_stalled(exchange));
    if (exchange->stream.id)
        return 0; /* The other streams of an HTTP/2 client still need its socket. */
    /* For a response, wait until the client accepts more. For an upload, stop reading. */
    return watch_for(self, exchange->client_fd,
                     exchange->response_started ? READABLE | EPOLLOUT : EPOLLRDHUP);
}

int
end_stall(FastPath *self, Exchange *exchange)
{
    int has_changed_backend_events = exchange->stall.has_changed_backend_events;
    free_stall(self, exchange);
    if (has_changed_backend_events && watch_for(self, exchange->upstream_fd, READABLE) < 0)
        return -1;
    /* The stall has not changed the socket of an HTTP/2 client. */
    return exchange->stream.id ? 0 : watch_for(self, exchange->client_fd, READABLE);
}

void
release_exchange(FastPath *self, Exchange *exchange)
{
    assert(exchange->connection != NULL);
    assert(exchange == (exchange->previous == NULL ? self->exchanges[exchange->client_fd]
                                                   : exchange->previous->next));

    /* Unlink it from the list of its backend connection, and then from that of its client. */
    if (exchange->upstream != NULL) {
        Exchange **link = &self->exchanges[exchange->upstream_fd];
        while (*link != exchange)
            link = &(*link)->next_on_upstream;
        *link = exchange->next_on_upstream;
    }
    if (exchange->previous == NULL)
        self->exchanges[exchange->client_fd] = exchange->next;
    else
        exchange->previous->next = exchange->next;
    if (exchange->next != NULL)
        exchange->next->previous = exchange->previous;

    Py_CLEAR(exchange->connection);
    Py_CLEAR(exchange->context);
    Py_CLEAR(exchange->upstream);
    Py_CLEAR(exchange->bare_connection.plan);
    Py_CLEAR(exchange->session);
    Py_CLEAR(exchange->claim);
    Py_CLEAR(exchange->backend_http2.kept_body);
    Py_CLEAR(exchange->backend_http2.last_piece);
    Py_CLEAR(exchange->pending.queue_entry);
    Py_CLEAR(exchange->compressor);
    if (is_stalled(exchange))
        free_stall(self, exchange);
    PyMem_Free((void *)exchange->pending.message.at);
    clear_facts(&exchange->facts);
    recycle_exchange(self, exchange);
}

int
sync_reactor(FastPath *self)
{
    if (self->is_reactor_synced)
        return 0;
    self->is_reactor_synced = 1;
    PyObject *batch = PyLong_FromUnsignedLong(self->batch);
    int failed = batch == NULL || set_attribute(self->reactor, "batch", batch) < 0 ||
                 set_attribute(self->reactor, "now", self->now) < 0;
    Py_XDECREF(batch);
    return failed ? -1 : 0;
}

int
call_python(FastPath *self, PyObject *object, const char *method, PyObject *argument)
{
    if (sync_reactor(self) < 0)
        return -1;
    return discard_result(argument == NULL ? call_method(object, method, NULL)
                                           : call_method(object, method, "O", argument));
}

int
call_python_with_bytes(FastPath *self, PyObject *object, const char *method, Span bytes)
{
    PyObject *argument = PyBytes_FromStringAndSize(bytes.at, bytes.size);
    int result = argument == NULL ? -1 : call_python(self, object, method, argument);
    Py_XDECREF(argument);
    return result;
}

double
idle_s_max(const Response *response)
{
    /* `idle_s` is the time-out in the backend's Keep-Alive field, or 0 if it states none. */
    return response->idle_s ? response->idle_s - IDLE_MARGIN_S : Py_HUGE_VAL;
}

/* Returns a new reference to the request body that Python may have to send, or send again; that is
 * None if none was kept. Returns NULL with an exception set on failure.
 */
static PyObject *
kept_body_of(const Exchange *exchange)
{
    return is_request_sent(exchange)
               ? Py_NewRef(or_none(exchange->backend_http2.kept_body))
               : PyByteArray_FromStringAndSize(held_body(exchange).at, exchange->body_bytes);
}

/* Returns the state of `exchange` as a Python `FastPathExchange`, or NULL with an exception set.
 * The arguments below follow the order of the fields in that named tuple, and in
 * `FastPathResponse`.
 */
static PyObject *
describe_exchange(const Exchange *exchange, Span unsent)
{
    const Response *response = &exchange->response;
    const Facts *facts = &exchange->facts;
    PyObject *response_state = Py_NewRef(Py_None);
    if (exchange->response_started)
        Py_SETREF(response_state,
                  PyObject_CallFunction(FastPathResponse_OBJECT, "idnOndOOOO", response->status,
                                        exchange->response_at, (Py_ssize_t)response->body_bytes,
                                        boolean(response->body_state.is_chunked),
                                        (Py_ssize_t)response->body_state.left_bytes,
                                        idle_s_max(response), boolean(!response->closes_connection),
                                        boolean(response->is_event_stream),
                                        boolean(response->body_state.is_close_delimited),
                                        boolean(response->body_state.is_complete)));
    return response_state == NULL
               ? NULL
               : PyObject_CallFunction(
                     FastPathExchange_OBJECT, "y#nOOny#OOdkNNOOOy#y#ddy#OdOOOOd", exchange->head,
                     (Py_ssize_t)exchange->head_bytes, (Py_ssize_t)exchange->body_bytes,
                     boolean(!exchange->request_body_state.is_complete),
                     boolean(exchange->request_body_state.is_chunked),
                     (Py_ssize_t)exchange->request_body_state.left_bytes, unsent.at,
                     (Py_ssize_t)unsent.size, or_none(exchange->upstream), exchange->session,
                     exchange->request_at, exchange->sent_in_batch, response_state,
                     kept_body_of(exchange), boolean(is_request_sent(exchange)),
                     or_none(exchange->pending.queue_entry), facts->route, facts->request_id,
                     (Py_ssize_t)facts->request_id_bytes, user_of(facts).at,
                     (Py_ssize_t)user_of(facts).size, exchange->queue_s, exchange->connect_s,
                     facts->trace.traceparent, (Py_ssize_t)facts->trace.traceparent_bytes,
                     or_none(exchange->claim), exchange->pin_s,
                     boolean(exchange->awaits_first_event), boolean(exchange->is_overdue),
                     boolean(is_stalled(exchange)), or_none(exchange->compressor),
                     exchange->received_at);
}

/* If the backend speaks HTTP/2, hands the state of the stream back to the `Http2Upstream` of
 * `exchange`. Returns 0, or -1 with an exception set.
 */
static int
hand_off_backend_stream(const Exchange *exchange)
{
    const BackendStream *backend = &exchange->backend_http2;
    const Stream *stream = &backend->stream;
    if (!stream->id)
        return 0;
    PyObject *stream_state = PyObject_CallFunction(
        FastPathStream_OBJECT, "kllllOOnOOOn", (unsigned long)stream->id, stream->send_window,
        stream->receive_window, stream->window_bytes, stream->unacknowledged_bytes,
        boolean(backend->upload_state.is_complete), boolean(backend->upload_state.is_chunked),
        (Py_ssize_t)backend->upload_state.left_bytes, boolean(exchange->is_head_request),
        boolean(backend->wants_trailers), or_none(backend->last_piece),
        (Py_ssize_t)backend->last_content_bytes);
    return discard_result(call_method(exchange->upstream, "take_back", "(N)", stream_state));
}

int
wrap_bare_connection(FastPath *self, Exchange *exchange)
{
    if (exchange == NULL || exchange->bare_connection.plan == NULL)
        return 0;
    if (sync_reactor(self) < 0)
        return -1;
    /* A bare connection is a socket that C has opened for a WebSocket, without a Python object.
     * `Connector.adopt` wraps it in an `Upstream`, which owns it from then on. The time says when
     * the current wait began: for the response if the request is sent, else for the connection. */
    Py_CLEAR(exchange->bare_connection.plan);
    PyObject *upstream =
        call_method(PyTuple_GET_ITEM(exchange->session, CONNECTOR), "adopt", "OidO",
                    PyTuple_GET_ITEM(exchange->session, BACKEND), exchange->bare_connection.fd,
                    exchange->request_at + exchange->connect_s, boolean(is_request_sent(exchange)));
    if (upstream == NULL) {
        release_exchange(self, exchange);
        return -1;
    }
    /* `attach_upstream` notes the current epoll batch as the one in which the request was sent.
     * Keep the real one, or a response in this batch would seem to predate its request. */
    unsigned long original_batch = exchange->sent_in_batch;
    attach_upstream(self, exchange, upstream, exchange->bare_connection.fd);
    exchange->sent_in_batch = original_batch;
    return 0;
}

int
hand_off_with_unsent(FastPath *self, Exchange *exchange, Span unsent)
{
    if (wrap_bare_connection(self, exchange) < 0)
        return -1;
    const Stream *stream = &exchange->stream;
    PyObject *connection = Py_NewRef(exchange->connection);

    /* Build the arguments of `resume_exchange`: the `FastPathExchange` and, for an HTTP/2 client,
     * the state of its stream. NULL means that a step has failed. */
    PyObject *arguments =
        hand_off_backend_stream(exchange) < 0 ? NULL : describe_exchange(exchange, unsent);
    if (arguments != NULL && stream->id)
        arguments = Py_BuildValue("(Nklllld)", arguments, (unsigned long)stream->id,
                                  stream->send_window, stream->receive_window, stream->window_bytes,
                                  stream->unacknowledged_bytes, exchange->progress_at);
    else if (arguments != NULL)
        arguments = Py_BuildValue("(N)", arguments);

    /* A stall has changed the sockets' events without Python's knowledge, so undo that. */
    if (arguments != NULL && is_stalled(exchange) && end_stall(self, exchange) < 0)
        Py_CLEAR(arguments);
    release_exchange(self, exchange);
    int result =
        arguments == NULL ? -1 : call_python(self, connection, "resume_exchange", arguments);
    Py_XDECREF(arguments);
    Py_DECREF(connection);
    return result;
}

int
hand_off_to_python(FastPath *self, Exchange *exchange)
{
    return hand_off_with_unsent(self, exchange,
                                is_stalled(exchange) ? exchange->stall.unsent : TEXT(""));
}

int
hand_off_all_to_python(FastPath *self, long fd)
{
    for (Exchange *exchange; (exchange = exchange_at(self, fd)) != NULL;)
        if (hand_off_to_python(self, exchange) < 0)
            return -1;
    return 0;
}
