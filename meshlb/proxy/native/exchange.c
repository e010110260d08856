#include "exchange.h"

#include "python_objects.h"
#include "sockets.h"

int
may_add_to_backlog(PyObject *connection)
{
    /* The backlog is the bytes that Python has yet to send. A client that is only a C struct has
     * none. */
    PyObject *backlog =
        native_client_of(&connection) != NULL ? Py_None : GET(stream, backlog, connection);
    return backlog == Py_None || ((PyObject *)Py_TYPE(connection) == http2_class &&
                                  PyByteArray_GET_SIZE(backlog) < UNREAD_BYTES_MAX / 2);
}

int
prepare_eligible_client(Client *client, int fd, PyObject *connection, PyObject *context,
                        PyObject *address, PyObject *secure)
{
    *client = (Client){fd, connection, context, address, secure == Py_True};
    /* Python reads the requests of a forward proxy, and of a listener that is draining, or is
     * parking its connections so that they can move to another process.
     */
    return cache_of(context)->allows_fast_path && !clients_of(context)->draining &&
           !clients_of(context)->parking &&
           (native_client_of(&connection) != NULL ||
            (may_add_to_backlog(connection) && supports_native_io(connection)));
}

Exchange *
start_exchange(FastPath *self, Exchange *reserved, const Client *client, PyObject *session,
               OutgoingRequest *outgoing)
{
    const Request *request = &outgoing->request;
    Exchange *exchange = outgoing->exchange = activate_exchange(self, reserved, client->fd);
    exchange->body_bytes = request->body.size;
    exchange->request_body_state = request->body_state;
    exchange->is_last_request = request->is_last;
    exchange->is_head_request = request->is_head;
    exchange->opens_websocket = request->opens_websocket;
    exchange->connection = client->connection;
    /* While the request was routed, a Python object may have replaced the client's struct. If so,
     * this points `connection` at that object. */
    native_client_of(&exchange->connection);
    Py_INCREF(exchange->connection);
    exchange->context = Py_NewRef(client->context);
    exchange->session = Py_NewRef(session);
    exchange->facts = copy_facts(outgoing->facts);
    exchange->facts.head.at = exchange->head; /* The original is in a buffer that is reused. */
    return exchange;
}

void
start_exchange_on_upstream(FastPath *self, Exchange *reserved, const Client *client,
                           PyObject *session, PyObject *upstream, int upstream_fd,
                           OutgoingRequest *outgoing)
{
    if (outgoing->exchange == NULL)
        start_exchange(self, reserved, client, session, outgoing);
    else
        recycle_exchange(self, reserved);
    attach_upstream(self, outgoing->exchange, upstream, upstream_fd);
}
