/* Makes the first attempt to connect a TCP client to its backend; Python makes any further ones.
 *
 * While it connects, the client is a `Relay` of the kind CONNECTING; `start_relay` then turns it
 * into a tunnel. A `TunnelPlan` has the settings and counters of the tunnels to one backend. The
 * relay's `origin` is what the access rules know of the client, and its `attempt` is the routing
 * decision, or a `ConnectAttempt` if the client began in Python.
 *
 * Unless they say otherwise, functions that return an int return 0, or -1 with an exception set.
 */
#include "tcp.h"

#include "../backend/connections.h"
#include "../plan/decisions.h"
#include "relay.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/socket.h>

/* Returns whether the backend has accepted the connection `fd`. A hang-up is not a failure, because
 * a backend at a Unix socket may have responded and closed already.
 */
static int
has_accepted(int fd)
{
    struct pollfd backend = {fd, POLLOUT, 0};
    return poll(&backend, 1, 0) > 0 && (backend.revents & ~POLLHUP) == POLLOUT;
}

/* Closes the backend's socket, and stops counting as its user. The client's socket stays open. */
static int
stop_connecting(FastPath *self, Relay *relay)
{
    release_native(&relay->native);
    return close_end(self, &relay->ends[BACKEND_END], 0) < 0
               ? end_backend_use_after_error(self, relay->plan->backend)
               : end_backend_use(self, relay->plan->backend, 0);
}

static int
reset_client(FastPath *self, Native *client)
{
    return close_end(self, &((Relay *)client)->ends[CLIENT_END], 1);
}

static int
abort_connecting(FastPath *self, Native *client)
{
    if (stop_connecting(self, (Relay *)client) < 0)
        return fail_after_release(self, client, reset_client);
    return reset_client(self, client);
}

/* Stops connecting, and gives the client to Python, which tries again. */
static int
hand_off_for_retry(FastPath *self, Relay *relay)
{
    RelayEnd *client_end = &relay->ends[CLIENT_END];
    if (stop_connecting(self, relay) < 0 || unwatch(self, client_end->fd) < 0 ||
        sync_reactor(self) < 0)
        return fail_after_release(self, &relay->native, reset_client);
    return discard_result(PyObject_CallFunction(
        relay->plan->take_back, "NOOdd", detach_socket(client_end), relay->origin, relay->attempt,
        relay->native.began_at, self->now_s - relay->progress_at));
}

/* Starts the tunnel if the event says that the backend's socket is connected. */
static int
on_connecting_event(FastPath *self, Native *client, int fd, uint32_t mask)
{
    Relay *relay = (Relay *)client;
    /* Any other event means that the attempt has failed, or that the client's connection is broken.
     */
    if (fd != relay->ends[BACKEND_END].fd || mask != EPOLLOUT)
        return hand_off_for_retry(self, relay);

    relay->plan->connects++;
    count_activity(relay->plan->backend, 0);
    relay->needs_keepalive = 1; /* The relay enables TCP keepalive at the backend's socket later. */
    if (watch_native(self, client, fd, EPOLLIN) < 0 ||
        watch_native(self, client, relay->ends[CLIENT_END].fd, EPOLLIN) < 0 ||
        start_relay(self, relay) < 0)
        return -1;

    /* A client that began in Python may come with a PROXY header, and with bytes already read. */
    int result = 0;
    if ((PyObject *)Py_TYPE(relay->attempt) == ConnectAttempt_class) {
        ConnectAttempt *attempt = AS(ConnectAttempt, relay->attempt);
        relay->outcome_bits = attempt->has_client_bytes ? CLIENT_SENT : 0;
        if (PyBytes_GET_SIZE(attempt->for_backend))
            result = forward_bytes(self, relay, CLIENT_END, span_of(attempt->for_backend));
    }
    Py_CLEAR(relay->attempt);
    return result;
}

/* Hands a connecting client off to Python, also at its time-out. If the backend has accepted by
 * now, that connection is kept, and Python gets a tunnel.
 */
static int
connecting_to_python(FastPath *self, Native *client)
{
    int fd = ((Relay *)client)->ends[BACKEND_END].fd;
    if (on_connecting_event(self, client, fd, has_accepted(fd) ? EPOLLOUT : 0) < 0)
        return -1;
    return client->client_set == NULL ? 0 : RELAY.to_python(self, client);
}

static const NativeKind CONNECTING = {.size_bytes = sizeof(Relay),
                                      .on_event = on_connecting_event,
                                      .on_deadline = NULL,
                                      .to_python = connecting_to_python,
                                      .abort = abort_connecting,
                                      .clear = clear_relay};

int
connect_by_plan(FastPath *self, TunnelPlan *plan)
{
    const struct sockaddr *address = (void *)PyBytes_AS_STRING(plan->address);
    socklen_t size = (socklen_t)PyBytes_GET_SIZE(plan->address);
    /* The address is empty for a backend to which only Python connects, such as one with TLS. */
    if (!size || self->now_s < plan->short_of_ports_until)
        return -1;
    int fd = socket(address->sa_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return -1;

    /* Descriptors from `last_fd` on are reserved for other uses. */
    if (fd < AS(ListenerClients, plan->listener)->last_fd) {
        /* This lets a later connection reuse the local port while this one is in TIME_WAIT; see
         * `net/sockets/local_ports.py`. */
        setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
        setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
        if (connect(fd, address, size) == 0 || errno == EINPROGRESS)
            return fd;
        if (errno == EADDRNOTAVAIL) /* No local port is free, so Python connects for a while. */
            plan->short_of_ports_until = self->now_s + SHORT_OF_PORTS_S;
    }
    close(fd);
    return -1;
}

/* Begins to connect, or gives the client to Python if the backend is full or connecting fails. */
static int
try_backend(FastPath *self, Relay *relay)
{
    TunnelPlan *plan = relay->plan;
    Native *client = &relay->native;
    int has_capacity = backend_has_capacity(self, GET(backend, configured_backend, plan->backend));
    /* Count the client even if the backend is full, because `stop_connecting` undoes this. */
    if (add_to_connection_count(plan->backend, 1) < 0 || PyErr_Occurred())
        return -1;
    int fd = relay->ends[BACKEND_END].fd = has_capacity ? connect_by_plan(self, plan) : -1;
    if (fd < 0)
        return hand_off_for_retry(self, relay);
    /* A backend on this machine has usually accepted already. Noticing that now saves a round of
     * the event loop and two changes of epoll.
     */
    if (has_accepted(fd))
        return on_connecting_event(self, client, fd, EPOLLOUT);
    if (watch_native(self, client, fd, EPOLLOUT) < 0 ||
        watch_native(self, client, relay->ends[CLIENT_END].fd, 0) < 0)
        return -1;
    return set_native_deadline(client, self->now_s + plan->connect_s);
}

/* Creates the relay for the client's socket `client_end`, and begins to connect. It takes ownership
 * of that socket even if it fails. Returns 1, or -1 with an exception set.
 */
static int
connect_client(FastPath *self, PyObject *plan, RelayEnd client_end, PyObject *key, PyObject *origin,
               PyObject *attempt, double began_at)
{
    PyObject *client_set = AS(ListenerClients, AS(TunnelPlan, plan)->listener)->native;
    Relay *relay = make_relay(client_set, &CONNECTING, plan, key, origin, Py_None);
    if (relay == NULL) {
        if (client_end.channel == NULL)
            close(client_end.fd);
        Py_XDECREF(client_end.channel);
        return -1;
    }
    Py_INCREF(relay); /* A failed attempt drops the set's reference. */
    relay->ends[CLIENT_END] = client_end;
    relay->attempt = Py_NewRef(attempt);
    relay->native.began_at = began_at;
    relay->progress_at = self->now_s;
    int failed = try_backend(self, relay) < 0 && report_failure((PyObject *)relay) < 0;
    Py_DECREF(relay);
    return failed ? -1 : 1;
}

PyObject *
FastPath_connect(FastPath *self, PyObject *args)
{
    PyObject *plan, *sock, *key, *origin, *attempt;
    RelayEnd client_end = {0};
    double began_at;
    if (!PyArg_ParseTuple(args, "O!OOOOd", TunnelPlan_class, &plan, &sock, &key, &origin, &attempt,
                          &began_at) ||
        copy_reactor_time(self) < 0 || attach_socket(&client_end, sock) < 0 ||
        connect_client(self, plan, client_end, key, origin, attempt, began_at) < 0)
        return NULL;
    Py_RETURN_NONE;
}

int
begin_tcp(FastPath *self, PyObject *listener_plan, int fd, PyObject *peer)
{
    TcpPlan *tcp = AS(TcpPlan, listener_plan);
    RelayEnd client_end = {.fd = fd};

    /* A client whose address has a cached session, that is, a decision on its backend, needs no
     * call of Python.
     */
    PyObject *session = find_cached_session(self, tcp->context, peer), *plan, *key, *decision;
    if (session && (plan = PyDict_GetItem(tcp->pinned_plans, PyTuple_GET_ITEM(session, BACKEND)))) {
        count_request(&(Facts){.context = tcp->context}, COUNT_PINS_HIT);
        count_session(session);
        return connect_client(self, plan, client_end, PyTuple_GET_ITEM(session, SESSION_KEY), peer,
                              PyTuple_GET_ITEM(session, DECISION), self->now_s);
    }

    /* Python chooses the backend, or returns None to serve the client itself. */
    PyObject *choice = sync_reactor(self) < 0 ? NULL : PyObject_CallOneArg(tcp->choose, peer);
    int result = -1;
    if (choice == Py_None)
        result = 0;
    else if (choice && PyArg_ParseTuple(choice, "O!OO", TunnelPlan_class, &plan, &key, &decision))
        result = connect_client(self, plan, client_end, key, peer, decision, self->now_s);
    else
        close_end(self, &client_end, 1);
    Py_XDECREF(choice);
    return result;
}
