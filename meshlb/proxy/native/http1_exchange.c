#include "http1_exchange.h"

#include "back_pressure.h"
#include "backend/requests.h"
#include "backend/responses.h"
#include "http1_syntax.h"
#include "http2/syntax.h"
#include "plan/request.h"
#include "python_objects.h"
#include "sockets.h"
#include "span.h"
#include "tls.h"

/* Puts a client's connection into `phase`: FAST (C carries the exchange) when a request begins, or
 * HEAD (waiting for the next request head) after a response. A client that is only a C struct has
 * no phase, and just notes that it has had a response.
 */
static void
enter_phase(FastPath *self, PyObject *connection, PyObject *phase)
{
    note_progress(self, connection);
    HttpClient *native = native_client_of(&connection);
    if (native != NULL) {
        native->is_reused |= phase == HEAD_OBJECT;
        return;
    }
    SET(connection, phase, connection, phase);
    if (phase == HEAD_OBJECT) {
        SET(connection, _phase_started_at, connection, self->now);
        SET(connection, _is_unused, connection, Py_False);
    }
}

/* Sends the client a complete `response` that this node has made itself. If `is_last`, the
 * connection ends after it. Returns 1, or -1 with an exception set.
 */
static int
send_local_http1_response(FastPath *self, const Client *client, Span response, int is_last)
{
    enter_phase(self, client->connection, HEAD_OBJECT);
    Span unsent = send_some(client->connection, response);
    int failed = (unsent.size &&
                  call_python_with_bytes(self, client->connection, "send_rest", unsent) < 0) ||
                 (is_last && end_after_response(self, client->connection, 0) < 0);
    return failed ? -1 : 1;
}

int
pass_read_to_python(FastPath *self, PyObject *connection, ssize_t size)
{
    int result = size < 0
                     ? call_python(self, connection, "on_broken", NULL)
                     : call_python_with_bytes(self, connection, "received", (Span){self->in, size});
    return result < 0 ? -1 : 1;
}

/* Fills in `client`, and returns whether C may read the next request of `connection`. */
static int
prepare_eligible_http1_client(Client *client, int fd, PyObject *connection)
{
    const HttpClient *native = native_client_of(&connection);
    if (native != NULL)
        return prepare_eligible_client(client, fd, connection, native->opening->context,
                                       native->address, boolean(native->is_secure));

    /* A Python connection has to be open and between two requests, with no unparsed bytes, and
     * without a backend connection that is reserved for this client. */
    PyObject *python_exchange = GET(connection, exchange, connection);
    return prepare_eligible_client(client, fd, connection, GET(connection, _context, connection),
                                   GET(connection, client, connection),
                                   GET(connection, secure, connection)) &&
           GET(connection, phase, connection) == HEAD_OBJECT &&
           !PyBytes_GET_SIZE(GET(connection, _buffer, connection)) &&
           GET(connection, _client_done_sending, connection) == Py_False &&
           GET(stream, closed, connection) == Py_False &&
           (python_exchange == NULL ||
            GET(exchange, private_connection, python_exchange) == Py_None);
}

/* Keeps the `head` of a request until its body arrives, because the body has the session key. Many
 * SOAP clients send the two separately. Returns 1, or -1 with an exception set.
 */
static int
keep_head(FastPath *self, HttpClient *client, Span head)
{
    client->progress_at = self->now_s;
    client->kept_head = PyBytes_FromStringAndSize(head.at, head.size);
    return client->kept_head == NULL ? -1 : 1;
}

/* Handles a request whose client waits for `100 Continue` before it sends a body with the session
 * key, as .NET does. Keeps the head, and sends that interim response, as `_hold_for_soap_header`
 * does in Python.
 *
 * Returns 1 if that is done, 0 if `message` is not such a request, or -1 with an exception set.
 */
static int
send_100_continue(FastPath *self, const Client *client, HttpClient *native, Span message)
{
    OutgoingRequest outgoing;
    Span head = without_expect_continue(message, self->translated);
    if (head.at == NULL || !parse_outgoing_request(self, client, head, &outgoing))
        return 0;
    /* With both flags set, `forward_request` only finds out whether the route needs the body. */
    outgoing.may_await_body = outgoing.must_await_body = 1;
    int done = forward_request(self, client, &outgoing);
    if (!outgoing.awaits_body)
        return done;
    if (note_request(self, native) < 0 || keep_head(self, native, head) < 0)
        return -1;
    Span unsent = send_some(client->connection, span_of(CONTINUE_RESPONSE_OBJECT));
    return unsent.size && call_python_with_bytes(self, client->connection, "send", unsent) < 0 ? -1
                                                                                               : 1;
}

/* Inserts the head from `keep_head` in front of the `*size` bytes that have been read, and adds its
 * length to `*size`. Returns 1, or 0 if the read has brought nothing or the result does not fit.
 */
static int
prepend_kept_head(FastPath *self, HttpClient *client, ssize_t *size)
{
    Span head = span_of(client->kept_head);
    Writer in = input_writer(self);
    if (*size <= 0 || !advance(&in, *size))
        return 0;
    replace_text(&in, (Span){in.begin, 0}, head);
    if (in.has_overflowed)
        return 0;
    *size += (ssize_t)head.size;
    Py_CLEAR(client->kept_head);
    return 1;
}

int
receive_request(FastPath *self, int fd, PyObject *connection)
{
    Client client;
    if (!prepare_eligible_http1_client(&client, fd, connection))
        return 0;

    HttpClient *native = native_client_of(&connection); /* NULL if the client is a Python object. */
    ssize_t size = receive_from(connection, self->in);
    if (would_block(size))
        return 1;
    if (native != NULL && native->kept_head != NULL && !prepend_kept_head(self, native, &size))
        return pass_read_to_python(self, connection, size);
    if (size <= 0 && native != NULL) /* The client has gone; after an error, close with a reset. */
        return close_http_client(self, native, size < 0) < 0 ? -1 : 1;
    /* Python handles the end of its own connections, and bytes that follow the last response. A
     * lingering client has been sent that response and a FIN, and has yet to close. */
    if (size <= 0 || (native != NULL && native->stage == LINGERING))
        return pass_read_to_python(self, connection, size);

    OutgoingRequest outgoing;
    if (!parse_outgoing_request(self, &client, (Span){self->in, size}, &outgoing)) {
        /* The parser has declined the request, perhaps only because of `Expect: 100-continue`. */
        int continue_result =
            native == NULL ? 0 : send_100_continue(self, &client, native, (Span){self->in, size});
        return continue_result ? continue_result : pass_read_to_python(self, connection, size);
    }
    if (native != NULL && note_request(self, native) < 0)
        return -1;

    outgoing.may_await_body = native != NULL; /* Only a struct has a `kept_head`. */
    int done = forward_request(self, &client, &outgoing);
    if (native != NULL && outgoing.awaits_body)
        return keep_head(self, native, outgoing.head);
    if (done > 0 && outgoing.exchange == NULL) /* This node responds in place of a backend. */
        return send_local_http1_response(self, &client, outgoing.unsent, outgoing.request.is_last);
    if (done <= 0)
        return done < 0 ? -1 : pass_read_to_python(self, connection, size);

    enter_phase(self, connection, FAST_OBJECT);
    /* If the backend has accepted only a part of the request, Python sends the rest. */
    if (outgoing.unsent.size && hand_off_with_unsent(self, outgoing.exchange, outgoing.unsent) < 0)
        return -1;
    return 1;
}

int
receive_request_body(FastPath *self, Exchange *exchange)
{
    assert(!exchange->request_body_state.is_complete);
    PyObject *connection = exchange->connection; /* The handler of the event keeps it alive. */
    ssize_t size = receive_from(connection, self->in);
    if (would_block(size))
        return 1;
    /* Python handles a client that has gone, a body beyond the limit, and unusual framing. */
    if (size <= 0 || !is_within_body_limit(exchange, size) ||
        !read_body(&exchange->request_body_state, self->in, self->in + size, NULL))
        return hand_off_to_python(self, exchange) < 0 ? -1
                                                      : pass_read_to_python(self, connection, size);
    note_progress(self, connection);
    return forward_request_body(self, exchange, (Span){self->in, size}) < 0 ? -1 : 1;
}

int
deliver_by_http1(FastPath *self, Exchange *exchange, const ResponsePiece *piece)
{
    assert(exchange->stream.id == 0);
    /* An HTTP/1.0 client gets the body without chunked framing. For an HTTP/1.1 client, a body that
     * ends when the backend closes is framed as chunks. */
    int accepts_chunked = !exchange->facts.is_http10;
    Span to_send = accepts_chunked
                       ? piece->body
                       : dechunked_content(piece->body, piece->state_before, self->translated);
    int needs_framing = piece->state_before.is_close_delimited && accepts_chunked;
    if (to_send.at != NULL && (needs_framing || piece->head.size)) {
        Writer out = writer_of(self->out);
        advance(&out, piece->head.size); /* The head is already at the start of that buffer. */
        if (needs_framing)
            write_chunk(&out, to_send, piece->state_after.is_complete);
        else
            append(&out, to_send);
        to_send = written(&out);
    }
    if (to_send.at == NULL)
        return 0; /* The bytes do not fit into their buffer. */

    Span unsent = to_send.size ? send_some(exchange->connection, to_send) : to_send;
    record_forwarded_piece(self, exchange, piece, to_send.size - piece->head.size);
    /* A stall keeps the unsent bytes, and reads no more until the client has accepted them. */
    if (!piece->state_after.is_complete)
        return unsent.size && begin_stall(self, exchange, unsent) < 0 ? -1 : 1;

    /* The response is complete. `end_exchange` releases `exchange`, so copy what is needed. */
    PyObject *connection = Py_NewRef(exchange->connection);
    int is_last = exchange->is_last_request;
    /* A client that has sent a body may send more, so its connection lingers before it closes. So
     * does an HTTP/1.0 client with TLS: closing may be what ends its body, which takes a
     * close_notify. */
    int needs_linger = exchange->body_bytes > 0;
    needs_linger |= !accepts_chunked && tls_records_of(connection) != NULL;
    enter_phase(self, connection, HEAD_OBJECT);
    int failed =
        end_exchange(self, exchange, piece->counts) < 0 ||
        (unsent.size && call_python_with_bytes(self, connection, "send_rest", unsent) < 0) ||
        (is_last && end_after_response(self, connection, needs_linger) < 0);
    Py_DECREF(connection);
    return failed ? -1 : 1;
}
