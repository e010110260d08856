#include "tcp.h"

#include "../backend/connections.h"
#include "../plan/decisions.h"
#include "relay.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/socket.h>

/* A backend at a Unix socket may have answered and hung up already, which is no failure. */
static int
has_accepted(int fd)
{
    struct pollfd backend = {fd, POLLOUT, 0};
    return poll(&backend, 1, 0) > 0 && (backend.revents & ~POLLHUP) == POLLOUT;
}

/* Stops connecting; the client's socket stays open. */
static int
stop_connecting(FastPath *self, Relay *relay)
{
    release_native(&relay->native);
    return close_end(self, &relay->ends[BACKEND_END], 0) < 0
               ? leave_backend_after_error(self, relay->plan->backend)
               : leave_backend(self, relay->plan->backend, 0);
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

static int
give_up_connecting(FastPath *self, Relay *relay)
{
    RelayEnd *down = &relay->ends[CLIENT_END];
    if (stop_connecting(self, relay) < 0 || unwatch(self, down->fd) < 0 || sync_reactor(self) < 0)
        return fail_after_release(self, &relay->native, reset_client);
    return succeeded(PyObject_CallFunction(relay->plan->take_back, "NOOdd", give_socket(down),
                                           relay->origin, relay->attempt, relay->native.began_at,
                                           self->now_s - relay->progress_at));
}

static int
connecting_event(FastPath *self, Native *client, int fd, uint32_t mask)
{
    Relay *relay = (Relay *)client;
    if (fd != relay->ends[BACKEND_END].fd || mask != EPOLLOUT)
        return give_up_connecting(self, relay);
    relay->plan->connects++;
    relay->lacks_keep_alive = 1;
    if (watch_native(self, client, fd, EPOLLIN) < 0 ||
        watch_native(self, client, relay->ends[CLIENT_END].fd, EPOLLIN) < 0 ||
        start_relay(self, relay) < 0)
        return -1;
    int result = 0;
    if ((PyObject *)Py_TYPE(relay->attempt) == ConnectAttempt_class) {
        ConnectAttempt *attempt = AS(ConnectAttempt, relay->attempt);
        relay->seen = attempt->has_client_bytes ? CLIENT_SENT : 0;
        if (PyBytes_GET_SIZE(attempt->for_backend))
            result = pass_on(self, relay, CLIENT_END, span_of(attempt->for_backend));
    }
    Py_CLEAR(relay->attempt);
    return result;
}

/* A connection that the backend has accepted by now is kept, and Python gets its tunnel. */
static int
connecting_to_python(FastPath *self, Native *client)
{
    int fd = ((Relay *)client)->ends[BACKEND_END].fd;
    if (connecting_event(self, client, fd, has_accepted(fd) ? EPOLLOUT : 0) < 0)
        return -1;
    return client->among == NULL ? 0 : RELAY.to_python(self, client);
}

static const NativeKind CONNECTING = {sizeof(Relay),        connecting_event, NULL,
                                      connecting_to_python, abort_connecting, clear_relay};

int
connect_by_plan(FastPath *self, TunnelPlan *plan)
{
    const struct sockaddr *address = (void *)PyBytes_AS_STRING(plan->address);
    socklen_t size = (socklen_t)PyBytes_GET_SIZE(plan->address);
    if (!size || self->now_s < plan->short_of_ports_until)
        return -1;
    int fd = socket(address->sa_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return -1;
    if (fd < AS(ListenerClients, plan->host)->last_fd) {
        setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
        setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
        if (connect(fd, address, size) == 0 || errno == EINPROGRESS)
            return fd;
        if (errno == EADDRNOTAVAIL)
            plan->short_of_ports_until = self->now_s + SHORT_OF_PORTS_S;
    }
    close(fd);
    return -1;
}

static int
try_backend(FastPath *self, Relay *relay)
{
    TunnelPlan *plan = relay->plan;
    Native *client = &relay->native;
    int may_enter = has_room(self, GET(backend, configured_backend, plan->backend));
    if (count_use(plan->backend, 1) < 0 || PyErr_Occurred())
        return -1;
    int fd = relay->ends[BACKEND_END].fd = may_enter ? connect_by_plan(self, plan) : -1;
    if (fd < 0)
        return give_up_connecting(self, relay);
    /* A backend on this machine has accepted already, which saves a batch and two changes of epoll.
     */
    if (has_accepted(fd))
        return connecting_event(self, client, fd, EPOLLOUT);
    if (watch_native(self, client, fd, EPOLLOUT) < 0 ||
        watch_native(self, client, relay->ends[CLIENT_END].fd, 0) < 0)
        return -1;
    return check_native_at(client, self->now_s + plan->connect_s);
}

/* Takes the socket of `down` in any case. */
static int
connect_client(FastPath *self, PyObject *plan, RelayEnd down, PyObject *key, PyObject *origin,
               PyObject *attempt, double began_at)
{
    PyObject *among = AS(ListenerClients, AS(TunnelPlan, plan)->host)->native;
    Relay *relay = make_relay(among, &CONNECTING, plan, key, origin, Py_None);
    if (relay == NULL) {
        if (down.channel == NULL)
            close(down.fd);
        Py_XDECREF(down.channel);
        return -1;
    }
    Py_INCREF(relay);
    relay->ends[CLIENT_END] = down;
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
    RelayEnd down = {0};
    double began_at;
    if (!PyArg_ParseTuple(args, "O!OOOOd", TunnelPlan_class, &plan, &sock, &key, &origin, &attempt,
                          &began_at) ||
        follow_reactor(self) < 0 || take_socket(&down, sock) < 0 ||
        connect_client(self, plan, down, key, origin, attempt, began_at) < 0)
        return NULL;
    Py_RETURN_NONE;
}

int
begin_tcp(FastPath *self, PyObject *object, int fd, PyObject *peer)
{
    TcpPlan *tcp = AS(TcpPlan, object);
    RelayEnd down = {.fd = fd};
    PyObject *session = recall_session(self, tcp->context, peer), *plan, *key, *decision;
    if (session && (plan = PyDict_GetItem(tcp->pinned_plans, PyTuple_GET_ITEM(session, BACKEND)))) {
        count(&(Facts){.context = tcp->context}, COUNT_PINS_HIT);
        count_session(session);
        return connect_client(self, plan, down, PyTuple_GET_ITEM(session, SESSION_KEY), peer,
                              PyTuple_GET_ITEM(session, DECISION), self->now_s);
    }
    PyObject *choice = sync_reactor(self) < 0 ? NULL : PyObject_CallOneArg(tcp->choose, peer);
    int done = -1;
    if (choice == Py_None)
        done = 0;
    else if (choice && PyArg_ParseTuple(choice, "O!OO", TunnelPlan_class, &plan, &key, &decision))
        done = connect_client(self, plan, down, key, peer, decision, self->now_s);
    else
        close_end(self, &down, 1);
    Py_XDECREF(choice);
    return done;
}
