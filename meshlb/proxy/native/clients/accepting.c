/* Accepts new connections in C, as long as Python's `Acceptor` has granted credit: a number of
 * clients that C may accept without asking again.
 */
#include "accepting.h"

#include "http_opening.h"
#include "tcp.h"

#include <arpa/inet.h>
#include <sys/socket.h>

/* Starts to serve the new connection `fd` from the IP address `peer`. The class of the listener's
 * `plan` says which protocol it speaks. Returns 1, 0 to leave the connection to Python, or -1 with
 * an exception set.
 */
static int
begin_connection(FastPath *self, PyObject *plan, int fd, PyObject *peer, PyObject *address_pair)
{
    int result = 0;
    if ((PyObject *)Py_TYPE(plan) == TcpPlan_class)
        result = begin_tcp(self, plan, fd, peer);
    else if ((PyObject *)Py_TYPE(plan) == HttpOpening_class)
        result = begin_http_client(self, AS(HttpOpening, plan), fd, peer, address_pair);
    /* After an error, the protocol's code has closed `fd`. That must not end the listener, so the
     * error is logged here, and the plan's `abort` counts it.
     */
    return result < 0 && report_failure(plan) == 0 ? 1 : result;
}

PyObject *
FastPath_begin(FastPath *self, PyObject *args)
{
    /* `address_pair` has the addresses in the client's PROXY header, if it has sent one. */
    PyObject *plan, *peer, *address_pair = Py_None;
    int fd;
    if (!PyArg_ParseTuple(args, "OiS|O", &plan, &fd, &peer, &address_pair) ||
        copy_reactor_time(self) < 0)
        return NULL;
    int result = begin_connection(self, plan, fd, peer, address_pair);
    return result < 0 ? NULL : PyBool_FromLong(result);
}

PyObject *
format_peer_ip(const PeerAddress *peer)
{
    char text[INET6_ADDRSTRLEN];
    int family = peer->any.sa_family;
    const void *ip = family == AF_INET6 ? (void *)&peer->ipv6.sin6_addr : &peer->ipv4.sin_addr;
    return PyBytes_FromString(inet_ntop(family, ip, text, sizeof(text)));
}

/* Accepts one client, and deducts it from the credit. Returns 1, 0 with `errno` set if `accept4`
 * has failed, or -1 with an exception set.
 */
static int
accept_on_credit(FastPath *self, int listening_fd, PyObject *acceptor)
{
    ListenerClients *clients = AS(ListenerClients, AS(Acceptor, acceptor)->_clients);
    PeerAddress address = {0};
    socklen_t size = sizeof(address);
    int fd = accept4(listening_fd, &address.any, &size, SOCK_NONBLOCK | SOCK_CLOEXEC);
    if (fd < 0)
        return 0;
    clients->accept_credit--;
    PyObject *peer = format_peer_ip(&address);
    if (peer == NULL) {
        close(fd);
        return -1;
    }

    /* Descriptors from `last_fd` on are reserved for other uses, so Python handles such a client.
     */
    int result = fd < clients->last_fd
                     ? begin_connection(self, clients->opening_plan, fd, peer, Py_None)
                     : 0;
    if (result)
        clients->accepted++;
    else if ((result = sync_reactor(self)) == 0)
        result = discard_result(call_method(acceptor, "take_accepted", "iO", fd, peer));
    else
        close(fd);
    Py_DECREF(peer);
    return result < 0 ? -1 : 1;
}

int
on_listening_socket_event(FastPath *self, int listening_fd, PyObject *acceptor_object)
{
    Acceptor *acceptor = AS(Acceptor, acceptor_object);
    ListenerClients *clients = AS(ListenerClients, acceptor->_clients);
    /* If the socket was also ready at the previous call of epoll, clients are queueing up. */
    int has_backlog_of_clients = (unsigned long)acceptor->_ready_in_batch + 1 == self->batch;
    acceptor->_ready_in_batch = (long long)self->batch;
    /* Python decides when the process is busy, when the credit is used up, and while the listener
     * drains or hands its connections to another process.
     */
    if (has_backlog_of_clients || self->has_other_work ||
        self->event_count >= LARGE_BATCH_EVENTS_MIN || clients->accept_credit <= 0 ||
        clients->draining || clients->parking)
        return 0;
    return accept_on_credit(self, listening_fd, acceptor_object);
}

PyObject *
FastPath_accept(FastPath *self, PyObject *args)
{
    PyObject *acceptor;
    int fd, accepted_count = 0, result = 0;
    if (!PyArg_ParseTuple(args, "O!i", Acceptor_class, &acceptor, &fd) ||
        copy_reactor_time(self) < 0)
        return NULL;
    const ListenerClients *clients = AS(ListenerClients, AS(Acceptor, acceptor)->_clients);
    for (; clients->accept_credit > 0 && !clients->draining && !clients->parking;
         accepted_count++) {
        if ((result = accept_on_credit(self, fd, acceptor)) == 0 && errno == EAGAIN)
            Py_RETURN_NONE; /* No more clients are waiting. */
        if (result <= 0)
            break;
    }
    return result < 0 ? NULL : PyLong_FromLong(accepted_count);
}
