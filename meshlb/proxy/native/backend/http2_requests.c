/* Sends requests to backends that speak HTTP/2.
 *
 * Each exchange takes a stream slot on a shared connection; `place` is the slot's class in `GET`.
 * While a connection has requests, it is reserved for their client. After they have ended, its last
 * slot represents it in the backend's idle list. `lent_streams` counts the streams that C carries.
 */

#include "http2_requests.h"

#include "../http1_syntax.h"
#include "../http2/hpack_syntax.h"
#include "../http2/session.h"
#include "../http2/syntax.h"
#include "../plan/facts.h"
#include "../plan/steps.h"
#include "../sockets.h"

/* The largest header block of a request, which is one frame. Python sends larger ones. */
#define REQUEST_BLOCK_BYTES_MAX 16384

/* Stream slots ------------------------------------------------------------------------------- */

/* Returns the record of a backend connection's stream slots, and of the client that reserves it. */
static inline Occupancy *
occupancy_of(PyObject *shared_connection)
{
    return AS(Occupancy, GET(shared, occupancy, shared_connection));
}

PyObject *
find_idle_slot(PyObject *backend)
{
    PyObject *idle = GET(backend, idle, backend);
    Py_ssize_t count = PyList_GET_SIZE(idle);
    PyObject *newest = count ? PyList_GET_ITEM(idle, count - 1) : NULL;
    return newest != NULL && (PyObject *)Py_TYPE(newest) == place_class ? newest : NULL;
}

/* Returns whether a request, even one with a body, may start on a backend connection: it is open,
 * no write has failed, there was no GOAWAY, and its send window is not nearly used up. Python has
 * this test in `SharedConnection.accepts_bodies`. */
static int
accepts_request_bodies(PyObject *shared_connection)
{
    Http2Session *session = session_of(shared_connection);
    return GET(stream, closed, shared_connection) == Py_False &&
           GET(shared, has_write_failed, shared_connection) == Py_False &&
           !session->has_received_goaway && session->_send_window >= SEND_WINDOW_BYTES_MIN;
}

/* Returns a new reference to the `ClientKey` under which connections are reserved for the sender of
 * a request, or NULL with an exception set. The key is None for an HTTP/1.1 client, which makes one
 * request at a time, and so needs no reservation. */
static PyObject *
client_key_of(const Client *client, const OutgoingRequest *outgoing)
{
    if (!speaks_http2(client->connection))
        return Py_NewRef(Py_None);
    return Py_BuildValue("iO", client->fd, address_of(outgoing->facts));
}

/* Returns a connection to `backend` that is reserved for `client_key`, and can carry another
 * stream. Returns NULL if there is none, or with an exception set. */
static PyObject *
find_reserved_connection(PyObject *backend, PyObject *client_key)
{
    PyObject *connections = PyDict_GetItemWithError(GET(backend, reserved, backend), client_key);
    for (Py_ssize_t i = 0; connections != NULL && i < PyList_GET_SIZE(connections); i++) {
        PyObject *shared_connection = PyList_GET_ITEM(connections, i);
        Http2Session *session = session_of(shared_connection);
        /* Both the backend's limit on concurrent streams and our own apply. */
        if (accepts_request_bodies(shared_connection) &&
            PySet_GET_SIZE(occupancy_of(shared_connection)->stream_slots) <
                Py_MIN(session->streams_max, session->_local_streams_max))
            return shared_connection;
    }
    return NULL;
}

/* Takes a further stream slot on a connection that is in use. Returns a new reference to it, or
 * NULL with an exception set. */
static PyObject *
take_extra_slot(FastPath *self, PyObject *shared_connection)
{
    PyObject *spare_slots = occupancy_of(shared_connection)->spare_slots;
    if (!PyList_GET_SIZE(spare_slots)) /* Python has to create a slot. */
        return sync_reactor(self) < 0 ? NULL : call_method(shared_connection, "join", NULL);

    PyObject *slot = Py_NewRef(PyList_GET_ITEM(spare_slots, PyList_GET_SIZE(spare_slots) - 1));
    SET(upstream, reused, slot, Py_True);
    if (drop_last(spare_slots) < 0 ||
        PySet_Add(occupancy_of(shared_connection)->stream_slots, slot) < 0)
        Py_CLEAR(slot);
    return slot;
}

/* Reserves a connection that has been idle for `client_key`, as `SharedConnection.reserve` does.
 * Returns 0, or -1 with an exception set. */
static int
reserve_connection(PyObject *backend, PyObject *shared_connection, PyObject *client_key)
{
    PyObject *empty_list = PyList_New(0);
    PyObject *connections = empty_list == NULL ? NULL
                                               : PyDict_SetDefault(GET(backend, reserved, backend),
                                                                   client_key, empty_list);
    Py_SETREF(occupancy_of(shared_connection)->owner, Py_NewRef(client_key));
    int result = connections == NULL ? -1 : PyList_Append(connections, shared_connection);
    Py_XDECREF(empty_list);
    return result;
}

/* Ends the reservation of a connection, if it has one, as `SharedConnection.reserve` does with
 * None. Returns 0, or -1 with an exception set. */
static int
end_reservation(PyObject *backend, PyObject *shared_connection)
{
    PyObject *connections_by_client = GET(backend, reserved, backend);
    PyObject *client_key = occupancy_of(shared_connection)->owner;
    PyObject *connections =
        client_key == Py_None ? NULL : PyDict_GetItemWithError(connections_by_client, client_key);
    if (connections == NULL)
        return PyErr_Occurred() ? -1 : 0;

    /* If the client has other connections too, let Python remove this one from its list. */
    if (PyList_GET_SIZE(connections) > 1)
        return discard_result(call_method(shared_connection, "reserve", "O", Py_None));
    int result = PyDict_DelItem(connections_by_client, client_key);
    Py_SETREF(occupancy_of(shared_connection)->owner, Py_NewRef(Py_None));
    return result;
}

/* Takes the slot that `find_idle_slot` has found off the idle list, and reserves its connection
 * for `client_key` unless that is None. Returns a new reference to the slot, or NULL with an
 * exception set. */
static PyObject *
take_idle_slot(PyObject *backend, PyObject *client_key)
{
    PyObject *slot = Py_NewRef(find_idle_slot(backend));
    if (drop_last(GET(backend, idle, backend)) < 0 ||
        (client_key != Py_None &&
         reserve_connection(backend, GET(place, shared, slot), client_key) < 0))
        Py_CLEAR(slot);
    return slot;
}

int
release_stream_slot(FastPath *self, PyObject *backend, PyObject *slot, const Stream *stream)
{
    PyObject *shared_connection = GET(place, shared, slot);
    Http2Session *session = session_of(shared_connection);
    PyObject *slots_in_use = occupancy_of(shared_connection)->stream_slots;
    session->lent_streams--;
    /* If the stream's receive window has grown, return the growth to the connection's reserve. */
    session->_spare_window_bytes += stream->window_bytes - session->_window_bytes;

    if (PySet_GET_SIZE(slots_in_use) > 1) {
        /* Other exchanges still use the connection. Keep the slot for a later one. */
        if (PySet_Discard(slots_in_use, slot) < 0)
            return -1;
        return PyList_Append(occupancy_of(shared_connection)->spare_slots, slot);
    }

    /* This is the last slot, so the connection closes or becomes idle with it. After a stream on it
     * was reset, no other client should get the connection; see rule 14 in `reuse.py`.
     */
    if (occupancy_of(shared_connection)->has_had_reset || session->has_received_goaway)
        return call_python(self, slot, "close", NULL);
    if (end_reservation(backend, shared_connection) < 0)
        return -1;
    return PyList_Append(GET(backend, idle, backend), slot);
}

/* The request -------------------------------------------------------------------------------- */

long
sendable_upload_bytes(const Exchange *exchange)
{
    PyObject *shared_connection = shared_connection_of(exchange);
    if (GET(stream, backlog, shared_connection) != Py_None)
        return 0; /* The socket has yet to accept earlier frames. */
    long connection_window = session_of(shared_connection)->_send_window;
    return Py_MAX(0, Py_MIN(connection_window, exchange->backend_http2.stream.send_window));
}

/* Appends `piece` to the copy of the request body that a retry would need, because the backend may
 * still refuse the stream. Python does this in `Retries.save_chunk`. Returns 0, or -1 with an
 * exception set.
 */
static int
keep_for_retry(Exchange *exchange, Span piece)
{
    PyObject **body_copy = &exchange->backend_http2.kept_body;
    /* There is no retry once the response has started, or if the body is too large. */
    if (exchange->response_started || exchange->body_bytes > (size_t)RETRY_BODY_BYTES_MAX) {
        Py_CLEAR(*body_copy);
        return 0;
    }
    if (*body_copy == NULL) {
        *body_copy = PyByteArray_FromStringAndSize(piece.at, piece.size);
        return *body_copy == NULL ? -1 : 0;
    }

    Py_ssize_t old_size = PyByteArray_GET_SIZE(*body_copy);
    if (PyByteArray_Resize(*body_copy, old_size + piece.size) < 0)
        return -1;
    memcpy(PyByteArray_AS_STRING(*body_copy) + old_size, piece.at, piece.size);
    return 0;
}

int
send_body_by_http2(FastPath *self, Exchange *exchange, Span piece)
{
    assert(exchange->backend_http2.stream.id != 0);
    BackendStream *backend = &exchange->backend_http2;
    Span content = dechunked_content(piece, backend->upload_state, self->content);
    if (keep_for_retry(exchange, piece) < 0)
        return -1;
    /* The content has not fitted into its buffer. Once the response has started, Python cannot take
     * over with an unsent piece of the request. */
    if (content.at == NULL)
        return exchange->response_started ? raise_overflow("a piece of a request's body") : 0;
    if ((long)content.size > sendable_upload_bytes(exchange))
        return 0;

    PyObject *shared_connection = shared_connection_of(exchange);
    /* The backend now gets all that the client has sent. */
    backend->upload_state = exchange->request_body_state;
    backend->stream.send_window -= content.size;
    session_of(shared_connection)->_send_window -= (long)content.size;
    int failed = queue_message_frames(self, shared_connection, backend->stream.id, TEXT(""),
                                      content, exchange->request_body_state.is_complete) < 0;
    return failed ? -1 : 1;
}

/* Fills `header_list` with the HTTP/2 fields of `outgoing`. Returns 1 if C can send them on this
 * connection now, in one frame; else 0. */
static int
prepare_request_fields(PyObject *shared_connection, const OutgoingRequest *outgoing,
                       RequestFields *header_list)
{
    Http2Session *session = session_of(shared_connection);
    Span head = {outgoing->unsent.at, outgoing->unsent.size - outgoing->request.body.size};
    /* WINDOW_MAX is also the highest stream id. Python handles a connection that runs out of ids.
     */
    if (!supports_native_io(shared_connection) ||
        GET(stream, backlog, shared_connection) != Py_None ||
        session->_next_stream_id + 2 > WINDOW_MAX ||
        !list_request_fields(head, is_plain(shared_connection) ? TEXT("http") : TEXT("https"),
                             header_list))
        return 0;
    size_t size = header_list_bytes(header_list->fields, header_list->count);
    return size <= REQUEST_BLOCK_BYTES_MAX && size <= session->fields_bytes_max;
}

/* Opens a stream for `outgoing`, and queues the frames of its head and of the start of its body.
 * `encoded_fields` has `header_list` in HPACK. Body bytes that cannot be sent now are left in
 * `outgoing->unsent`. Returns 0, or -1 with an exception set. */
static int
begin_backend_stream(FastPath *self, const RequestFields *header_list, const Writer *encoded_fields,
                     OutgoingRequest *outgoing)
{
    Exchange *exchange = outgoing->exchange;
    PyObject *shared_connection = shared_connection_of(exchange);
    Http2Session *session = session_of(shared_connection);
    Span body = outgoing->request.body;
    /* The backend has yet to get all of the body, including the part that has already arrived. */
    BodyState entire_body = {.is_chunked = exchange->request_body_state.is_chunked,
                             .is_complete = exchange->request_body_state.is_complete && !body.size,
                             .left_bytes =
                                 exchange->request_body_state.is_chunked
                                     ? 0
                                     : body.size + exchange->request_body_state.left_bytes};
    uint32_t stream_id = (uint32_t)session->_next_stream_id;
    exchange->backend_http2 = (BackendStream){.stream = initial_stream_state(session, stream_id),
                                              .upload_state = entire_body,
                                              .wants_trailers = header_list->wants_trailers};

    Span block = end_header_block(session, encoded_fields);
    session->_next_stream_id += 2; /* The streams of a client have odd ids. */
    session->lent_streams++;
    if (queue_message_frames(self, shared_connection, stream_id, block, TEXT(""),
                             entire_body.is_complete) < 0)
        return -1;

    int body_result = body.size ? send_body_by_http2(self, exchange, body) : 1;
    outgoing->unsent = body_result == 0 ? body : TEXT("");
    return body_result < 0 ? -1 : 0;
}

/* Sends a request on a connection that is reserved for `client_key`, or else on an idle one.
 * Here `session` is the request's routing decision, a `KnownSession`, and not an `Http2Session`.
 * Returns 1, 0 to leave the request to Python, or -1 with an exception set. */
static int
send_in_stream_slot(FastPath *self, const Client *client, PyObject *client_key, PyObject *session,
                    OutgoingRequest *outgoing)
{
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    PyObject *own_connection =
        client_key == Py_None ? NULL : find_reserved_connection(backend, client_key);
    PyObject *idle_slot = find_idle_slot(backend);
    if (own_connection == NULL && (PyErr_Occurred() || idle_slot == NULL))
        return PyErr_Occurred() ? -1 : 0;
    PyObject *shared_connection =
        own_connection != NULL ? own_connection : GET(place, shared, idle_slot);
    int fd = (int)INTEGER(stream, fd, shared_connection);

    /* Encode the head before a slot is taken, while the request can still be left to Python. */
    RequestFields header_list;
    if (!accepts_request_bodies(shared_connection) ||
        !prepare_request_fields(shared_connection, outgoing, &header_list))
        return 0;
    char block_buffer[REQUEST_BLOCK_BYTES_MAX];
    Writer encoded_fields = ARRAY_WRITER(block_buffer);
    begin_header_block(session_of(shared_connection), &encoded_fields);
    encode_fields(&encoded_fields, header_list.fields, header_list.count);
    if (encoded_fields.has_overflowed)
        return 0;

    Exchange *reserved = reserve_exchange(self, client->fd, fd, outgoing->head);
    if (reserved == NULL)
        return 0;
    PyObject *slot = own_connection != NULL ? take_extra_slot(self, own_connection)
                                            : take_idle_slot(backend, client_key);
    if (slot == NULL) {
        recycle_exchange(self, reserved);
        return -1;
    }
    start_exchange_on_upstream(self, reserved, client, session, slot, fd, outgoing);
    return begin_backend_stream(self, &header_list, &encoded_fields, outgoing) < 0 ? -1 : 1;
}

int
send_by_http2(FastPath *self, const Client *client, PyObject *session, OutgoingRequest *outgoing)
{
    PyObject *client_key = client_key_of(client, outgoing);
    int done =
        client_key == NULL ? -1 : send_in_stream_slot(self, client, client_key, session, outgoing);
    Py_XDECREF(client_key);
    return done;
}
