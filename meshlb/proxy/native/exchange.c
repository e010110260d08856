#include "exchange.h"

#include "python_objects.h"
#include "sockets.h"

int
may_add_to_backlog(PyObject *connection)
{
    PyObject *backlog = struct_in(&connection) != NULL ? Py_None : GET(stream, backlog, connection);
    return backlog == Py_None || ((PyObject *)Py_TYPE(connection) == http2_class &&
                                  PyByteArray_GET_SIZE(backlog) < UNREAD_BYTES_MAX / 2);
}

int
find_client(Client *client, int fd, PyObject *connection, PyObject *context, PyObject *address,
            PyObject *secure)
{
    *client = (Client){fd, connection, context, address, secure == Py_True};
    return cache_of(context)->takes_plans && !clients_of(context)->draining &&
           !clients_of(context)->parking &&
           (struct_in(&connection) != NULL ||
            (may_add_to_backlog(connection) && is_usable(connection)));
}

Flight *
begin_request(FastPath *self, const Client *client, PyObject *session, Outgoing *outgoing)
{
    const Request *request = &outgoing->request;
    Flight *flight = outgoing->flight = begin_flight(self, client->fd, outgoing->head);
    flight->body_bytes = request->body.size;
    flight->rest = request->rest;
    flight->is_last = request->is_last;
    flight->is_head = request->is_head;
    flight->opens_websocket = request->opens_websocket;
    flight->connection = client->connection;
    struct_in(&flight->connection); /* A step of the plan may have needed its successor. */
    Py_INCREF(flight->connection);
    flight->context = Py_NewRef(client->context);
    flight->session = Py_NewRef(session);
    flight->facts = copy_facts(outgoing->facts);
    flight->facts.head.at = flight->head;
    return flight;
}

void
begin_exchange(FastPath *self, const Client *client, PyObject *session, PyObject *upstream,
               int upstream_fd, Outgoing *outgoing)
{
    if (outgoing->flight == NULL)
        begin_request(self, client, session, outgoing);
    attach_upstream(self, outgoing->flight, upstream, upstream_fd);
}
