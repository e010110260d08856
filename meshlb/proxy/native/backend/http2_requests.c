#include "http2_requests.h"

#include "../http1_syntax.h"
#include "../http2/hpack_syntax.h"
#include "../http2/session.h"
#include "../http2/syntax.h"
#include "../plan/facts.h"
#include "../plan/steps.h"
#include "../sockets.h"

/* Room for the header block of a request: one frame. A larger one is for Python. */
#define REQUEST_BLOCK_ROOM 16384

/* Places ------------------------------------------------------------------------------------- */

static inline Occupancy *
occupancy_of(PyObject *shared)
{
    return AS(Occupancy, GET(shared, occupancy, shared));
}

PyObject *
find_idle_place(PyObject *backend)
{
    PyObject *idle = GET(backend, idle, backend);
    Py_ssize_t count = PyList_GET_SIZE(idle);
    PyObject *last = count ? PyList_GET_ITEM(idle, count - 1) : NULL;
    return last != NULL && (PyObject *)Py_TYPE(last) == place_class ? last : NULL;
}

/* Does as `SharedConnection.takes_bodies`. */
static int
takes_bodies(PyObject *shared)
{
    Http2Session *session = session_of(shared);
    return GET(stream, closed, shared) == Py_False && GET(shared, is_deaf, shared) == Py_False &&
           !session->has_received_goaway && session->_send_window >= ROOM_BYTES_MIN;
}

/* Returns a new reference to the `ClientKey` of a request; NULL with an exception. */
static PyObject *
client_key_of(const Client *client, const Outgoing *outgoing)
{
    if (!speaks_http2(client->connection))
        return Py_NewRef(Py_None);
    return Py_BuildValue("iO", client->fd, address_of(outgoing->facts));
}

/* Returns a connection to `backend` that is reserved for the client with `key`, and has room for
 * another place; NULL if there is none, or with an exception. */
static PyObject *
find_reserved(PyObject *backend, PyObject *key)
{
    PyObject *own = PyDict_GetItemWithError(GET(backend, reserved, backend), key);
    for (Py_ssize_t i = 0; own != NULL && i < PyList_GET_SIZE(own); i++) {
        PyObject *shared = PyList_GET_ITEM(own, i);
        Http2Session *session = session_of(shared);
        if (takes_bodies(shared) && PySet_GET_SIZE(occupancy_of(shared)->places) <
                                        Py_MIN(session->streams_max, session->_streams_max))
            return shared;
    }
    return NULL;
}

/* Returns a new reference to a further place on `shared`; NULL with an exception. */
static PyObject *
join_connection(FastPath *self, PyObject *shared)
{
    PyObject *spare = occupancy_of(shared)->spare;
    if (!PyList_GET_SIZE(spare))
        return sync_reactor(self) < 0 ? NULL : call_method(shared, "join", NULL);
    PyObject *place = Py_NewRef(PyList_GET_ITEM(spare, PyList_GET_SIZE(spare) - 1));
    SET(upstream, reused, place, Py_True);
    if (drop_last(spare) < 0 || PySet_Add(occupancy_of(shared)->places, place) < 0)
        Py_CLEAR(place);
    return place;
}

/* Does as `SharedConnection.reserve` for a connection that has been idle; -1 with an exception. */
static int
reserve_connection(PyObject *backend, PyObject *shared, PyObject *key)
{
    PyObject *none = PyList_New(0);
    PyObject *own =
        none == NULL ? NULL : PyDict_SetDefault(GET(backend, reserved, backend), key, none);
    Py_SETREF(occupancy_of(shared)->owner, Py_NewRef(key));
    int result = own == NULL ? -1 : PyList_Append(own, shared);
    Py_XDECREF(none);
    return result;
}

/* Does as `SharedConnection.reserve` with None; -1 with an exception. */
static int
end_reservation(PyObject *backend, PyObject *shared)
{
    PyObject *reserved = GET(backend, reserved, backend), *key = occupancy_of(shared)->owner;
    PyObject *own = key == Py_None ? NULL : PyDict_GetItemWithError(reserved, key);
    if (own == NULL)
        return PyErr_Occurred() ? -1 : 0;
    if (PyList_GET_SIZE(own) > 1)
        return succeeded(call_method(shared, "reserve", "O", Py_None));
    int result = PyDict_DelItem(reserved, key);
    Py_SETREF(occupancy_of(shared)->owner, Py_NewRef(Py_None));
    return result;
}

/* Returns a new reference to the result of `find_idle_place`, whose connection is now reserved for
 * the client with `key`; NULL with an exception. */
static PyObject *
take_idle_place(PyObject *backend, PyObject *key)
{
    PyObject *place = Py_NewRef(find_idle_place(backend));
    if (drop_last(GET(backend, idle, backend)) < 0 ||
        (key != Py_None && reserve_connection(backend, GET(place, shared, place), key) < 0))
        Py_CLEAR(place);
    return place;
}

int
release_place(FastPath *self, PyObject *backend, PyObject *place, const Stream *stream)
{
    PyObject *shared = GET(place, shared, place);
    Http2Session *session = session_of(shared);
    PyObject *places = occupancy_of(shared)->places;
    session->lent_streams--;
    session->_spare_window_bytes += stream->window_bytes - session->_window_bytes;
    if (PySet_GET_SIZE(places) > 1)
        return PySet_Discard(places, place) < 0 ? -1
                                                : PyList_Append(occupancy_of(shared)->spare, place);
    if (occupancy_of(shared)->has_had_reset || session->has_received_goaway)
        return call(self, place, "close", NULL);
    return end_reservation(backend, shared) < 0 ? -1
                                                : PyList_Append(GET(backend, idle, backend), place);
}

/* The request -------------------------------------------------------------------------------- */

long
upload_room(const Exchange *exchange)
{
    PyObject *shared = shared_of(exchange);
    if (GET(stream, backlog, shared) != Py_None)
        return 0;
    long window = session_of(shared)->_send_window;
    return Py_MAX(0, Py_MIN(window, exchange->backend.stream.send_window));
}

/* Keeps the latest `piece` of a body as `Retries.keep` does, because the backend may still refuse
 * the request; -1 with an exception. */
static int
keep_for_retry(Exchange *exchange, Span piece)
{
    PyObject **kept = &exchange->backend.kept_body;
    if (exchange->is_answering || exchange->body_bytes > (size_t)REPEATED_BYTES_MAX) {
        Py_CLEAR(*kept);
        return 0;
    }
    if (*kept == NULL)
        return (*kept = PyByteArray_FromStringAndSize(piece.at, piece.size)) == NULL ? -1 : 0;
    Py_ssize_t before = PyByteArray_GET_SIZE(*kept);
    if (PyByteArray_Resize(*kept, before + piece.size) < 0)
        return -1;
    memcpy(PyByteArray_AS_STRING(*kept) + before, piece.at, piece.size);
    return 0;
}

int
send_body_by_http2(FastPath *self, Exchange *exchange, Span piece)
{
    assert(exchange->backend.stream.id != 0);
    BackendStream *backend = &exchange->backend;
    Span content = content_of(piece, backend->unsent, self->content);
    if (keep_for_retry(exchange, piece) < 0)
        return -1;
    if (content.at == NULL)
        return exchange->is_answering ? raise_overflow("a piece of a request's body") : 0;
    if ((long)content.size > upload_room(exchange))
        return 0;
    PyObject *shared = shared_of(exchange);
    backend->unsent = exchange->rest;
    backend->stream.send_window -= content.size;
    session_of(shared)->_send_window -= (long)content.size;
    return add_message_frames(self, shared, backend->stream.id, TEXT(""), content,
                              exchange->rest.is_over) < 0
               ? -1
               : 1;
}

/* Lists the fields of `outgoing`; 0 unless they can be sent on `shared` now, in one frame. */
static int
list_fields_for(PyObject *shared, const Outgoing *outgoing, RequestFields *list)
{
    Http2Session *session = session_of(shared);
    Span head = {outgoing->unsent.at, outgoing->unsent.size - outgoing->request.body.size};
    if (!is_usable(shared) || GET(stream, backlog, shared) != Py_None ||
        session->_next + 2 > WINDOW_MAX ||
        !list_request_fields(head, is_plain(shared) ? TEXT("http") : TEXT("https"), list))
        return 0;
    size_t size = list_bytes(list->fields, list->count);
    return size <= REQUEST_BLOCK_ROOM && size <= session->fields_bytes_max;
}

/* Opens the stream of the exchange of `outgoing`, and adds the frames for `fields`, the header
 * block of `list`, and for the start of the body; -1 with an exception. */
static int
begin_backend_stream(FastPath *self, const RequestFields *list, const Writer *fields,
                     Outgoing *outgoing)
{
    Exchange *exchange = outgoing->exchange;
    PyObject *shared = shared_of(exchange);
    Http2Session *session = session_of(shared);
    Span body = outgoing->request.body;
    Rest whole = {.is_chunked = exchange->rest.is_chunked,
                  .is_over = exchange->rest.is_over && !body.size,
                  .left_bytes =
                      exchange->rest.is_chunked ? 0 : body.size + exchange->rest.left_bytes};
    uint32_t id = (uint32_t)session->_next;
    exchange->backend = (BackendStream){.stream = open_stream(session, id),
                                        .unsent = whole,
                                        .wants_trailers = list->wants_trailers};
    Span block = end_block(session, fields);
    session->_next += 2;
    session->lent_streams++;
    if (add_message_frames(self, shared, id, block, TEXT(""), whole.is_over) < 0)
        return -1;
    int is_sent = body.size ? send_body_by_http2(self, exchange, body) : 1;
    outgoing->unsent = is_sent ? TEXT("") : body;
    return is_sent < 0 ? -1 : 0;
}

/* Sends a request of the client with `key` on one of its own connections, or on an idle one. */
static int
send_in_place(FastPath *self, const Client *client, PyObject *key, PyObject *session,
              Outgoing *outgoing)
{
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    PyObject *own = key == Py_None ? NULL : find_reserved(backend, key);
    PyObject *idle = find_idle_place(backend);
    if (own == NULL && (PyErr_Occurred() || idle == NULL))
        return PyErr_Occurred() ? -1 : 0;
    PyObject *shared = own != NULL ? own : GET(place, shared, idle);
    int fd = (int)INTEGER(stream, fd, shared);
    RequestFields list;
    if (!takes_bodies(shared) || !list_fields_for(shared, outgoing, &list))
        return 0;
    char room[REQUEST_BLOCK_ROOM];
    Writer fields = ARRAY_WRITER(room);
    begin_block(session_of(shared), &fields);
    encode_fields(&fields, list.fields, list.count);
    if (fields.has_overflowed)
        return 0;
    Exchange *reserved = reserve_exchange(self, client->fd, fd, outgoing->head);
    if (reserved == NULL)
        return 0;
    PyObject *place = own != NULL ? join_connection(self, own) : take_idle_place(backend, key);
    if (place == NULL) {
        recycle_exchange(self, reserved);
        return -1;
    }
    begin_exchange(self, reserved, client, session, place, fd, outgoing);
    return begin_backend_stream(self, &list, &fields, outgoing) < 0 ? -1 : 1;
}

int
send_by_http2(FastPath *self, const Client *client, PyObject *session, Outgoing *outgoing)
{
    PyObject *key = client_key_of(client, outgoing);
    int done = key == NULL ? -1 : send_in_place(self, client, key, session, outgoing);
    Py_XDECREF(key);
    return done;
}
