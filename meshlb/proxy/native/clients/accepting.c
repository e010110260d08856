#include "accepting.h"

#include "http_opening.h"
#include "tcp.h"

#include <arpa/inet.h>
#include <sys/socket.h>

/* Begins the new connection `fd` from the IP address `peer`, which is bytes, as `plan` says.
 *
 * Returns 1; or 0 to leave it to Python. A protocol that fails closes `fd`, and returns -1. That
 * must not end the listener, so the error is logged here, and the plan's `abort` counts it. */
static int
begin_connection(FastPath *self, PyObject *plan, int fd, PyObject *peer, PyObject *address_pair)
{
    int done = 0;
    if ((PyObject *)Py_TYPE(plan) == TcpPlan_class)
        done = begin_tcp(self, plan, fd, peer);
    else if ((PyObject *)Py_TYPE(plan) == HttpOpening_class)
        done = begin_http_client(self, AS(HttpOpening, plan), fd, peer, address_pair);
    return done < 0 && report_failure(plan) == 0 ? 1 : done;
}

PyObject *
FastPath_begin(FastPath *self, PyObject *args)
{
    PyObject *plan, *peer, *address_pair = Py_None;
    int fd;
    if (!PyArg_ParseTuple(args, "OiS|O", &plan, &fd, &peer, &address_pair) ||
        follow_reactor(self) < 0)
        return NULL;
    int done = begin_connection(self, plan, fd, peer, address_pair);
    return done < 0 ? NULL : PyBool_FromLong(done);
}

PyObject *
name_peer(const PeerAddress *peer)
{
    char text[INET6_ADDRSTRLEN];
    int family = peer->any.sa_family;
    const void *ip = family == AF_INET6 ? (void *)&peer->six.sin6_addr : &peer->four.sin_addr;
    return PyBytes_FromString(inet_ntop(family, ip, text, sizeof(text)));
}

/* Accepts one client on credit. Returns 0 and `errno` if the kernel has none. */
static int
accept_on_credit(FastPath *self, int listening_fd, PyObject *object)
{
    ListenerClients *clients = AS(ListenerClients, AS(Acceptor, object)->_clients);
    PeerAddress address = {0};
    socklen_t size = sizeof(address);
    int fd = accept4(listening_fd, &address.any, &size, SOCK_NONBLOCK | SOCK_CLOEXEC);
    if (fd < 0)
        return 0;
    clients->accept_credit--;
    PyObject *peer = name_peer(&address);
    if (peer == NULL) {
        close(fd);
        return -1;
    }
    int done = fd < clients->last_fd
                   ? begin_connection(self, clients->opening_plan, fd, peer, Py_None)
                   : 0;
    if (done)
        clients->accepted++;
    else if ((done = sync_reactor(self)) == 0)
        done = succeeded(call_method(object, "take_accepted", "iO", fd, peer));
    else
        close(fd);
    Py_DECREF(peer);
    return done < 0 ? -1 : 1;
}

int
accept_alone(FastPath *self, int listening_fd, PyObject *object)
{
    Acceptor *acceptor = AS(Acceptor, object);
    ListenerClients *clients = AS(ListenerClients, acceptor->_clients);
    int has_queue = (unsigned long)acceptor->_ready_in_batch + 1 == self->batch;
    acceptor->_ready_in_batch = (long long)self->batch;
    if (has_queue || self->has_other_work || self->ready >= CROWDED_EVENTS_MIN ||
        clients->accept_credit <= 0 || clients->draining || clients->parking)
        return 0;
    return accept_on_credit(self, listening_fd, object);
}

PyObject *
FastPath_accept(FastPath *self, PyObject *args)
{
    PyObject *object;
    int fd, count = 0, done = 0;
    if (!PyArg_ParseTuple(args, "O!i", Acceptor_class, &object, &fd) || follow_reactor(self) < 0)
        return NULL;
    const ListenerClients *clients = AS(ListenerClients, AS(Acceptor, object)->_clients);
    for (; clients->accept_credit > 0 && !clients->draining && !clients->parking; count++) {
        if ((done = accept_on_credit(self, fd, object)) == 0 && errno == EAGAIN)
            Py_RETURN_NONE;
        if (done <= 0)
            break;
    }
    return done < 0 ? NULL : PyLong_FromLong(count);
}
