#include "udp.h"

#include "../backend/connections.h"
#include "../plan/decisions.h"
#include "../plan/rate_limits.h"
#include "accepting.h"
#include "udp_coalescing.h"
#include "udp_sockets.h"

#include <netinet/udp.h>

/* One system call reads this many datagrams. Their room takes memory only as far as it is used. */
enum { DATAGRAMS_PER_READ = 16 };

/* The result of `UdpPlan.envelope_for`. */
typedef struct {
    /* NULL until Python has been asked; None if the flow has no envelope. */
    PyObject *address_pair;
    uint16_t client_port, backend_port, partial_sum;
} Envelope;

typedef struct {
    Native native;
    FlowPlan *plan;
    PyObject *address_pair; /* Its key in `UdpPlan.flows`; see `pack_address_pair`. */
    PyObject *client;       /* The client's IP address if the flow has a session key; else None. */
    PyObject *decision;
    Envelope envelope;
    /* The others are as in `FlowState`. */
    PyObject *latest;
    int fd;
    double progress_at, asked_at, served_at, recheck_s;
    long long received, received_bytes, sent, sent_bytes, unread;
} Flow;

/* The fields of `FlowState`, for `Py_BuildValue` and, with `&`, for `PyArg_ParseTuple`. */
#define FLOW_STATE "(OOiddddddLLLLL)"
#define FLOW_STATE_OF(flow) \
    flow decision, flow latest, flow fd, flow native.began_at, flow native.due_at, flow progress_at, \
        flow asked_at, flow served_at, flow recheck_s, flow received, flow received_bytes, \
        flow sent, flow sent_bytes, flow unread

typedef union {
    struct cmsghdr head;
    char room[CMSG_SPACE(sizeof(struct in6_pktinfo))];
} PacketInfo;

static inline UdpPlan *
listener_of(const FlowPlan *plan)
{
    return AS(UdpPlan, plan->listener);
}

static inline const PeerAddress *
source_in(PyObject *address_pair)
{
    return (const void *)PyBytes_AS_STRING(address_pair);
}

static int
takes_datagrams(const FlowPlan *plan)
{
    PyObject *closed_ports = listener_of(plan)->closed_ports;
    return GET(backend, accepts_pinned, plan->backend) == Py_True &&
           !(PyDict_GET_SIZE(closed_ports) && PyDict_GetItem(closed_ports, plan->backend));
}

/* The end of a flow ---------------------------------------------------------------------------- */

static int
end_flow_by(FastPath *self, Flow *flow, int has_timed_out)
{
    UdpPlan *udp = listener_of(flow->plan);
    release_native(&flow->native);
    flow->plan->flows--;
    int port = flow->received == 1 && flow->sent == 1 ? 0 : local_port(flow->fd);
    /* A spare socket must not bring drops into the count of its next flow. */
    int result = has_timed_out && !flow->unread ? keep_socket(self, udp->spares, flow->fd)
                                                : drop_socket(self, flow->fd);
    if (result < 0 || PyObject_DelItem(udp->flows, flow->address_pair) < 0)
        return leave_backend_after_error(self, flow->plan->backend);
    if (leave_backend(self, flow->plan->backend, 0) < 0 ||
        (port && succeeded(call_method(udp->ports, "rest", "i", port)) < 0))
        return -1;
    if (!udp->is_logged)
        return 0;
    if (sync_reactor(self) < 0)
        return -1;
    return succeeded(call_method((PyObject *)udp, "log_end", "OO" FLOW_STATE "i", flow->plan,
                                 flow->address_pair, FLOW_STATE_OF(flow->), has_timed_out));
}

static int
abort_flow(FastPath *self, Native *client)
{
    return end_flow_by(self, (Flow *)client, 0);
}

/* Gives `flow` to Python, with the `errno` of its socket or 0, and a datagram yet to be sent. */
static int
give_up_flow(FastPath *self, Flow *flow, int error, Span unsent)
{
    if (sync_reactor(self) < 0)
        return -1;
    release_native(&flow->native);
    flow->plan->flows--;
    int result = succeeded(call_method(flow->plan->listener, "adopt", "OO" FLOW_STATE "iy#",
                                       flow->plan, flow->address_pair, FLOW_STATE_OF(flow->), error,
                                       unsent.at, (Py_ssize_t)unsent.size));
    if (result == 0)
        return 0;
    flow->plan->flows++; /* `adopt` raises only before it has taken the socket. */
    return fail_after_release(self, &flow->native, abort_flow);
}

static int
flow_to_python(FastPath *self, Native *client)
{
    return give_up_flow(self, (Flow *)client, 0, (Span){0});
}

static void
clear_flow(Native *client)
{
    Flow *flow = (Flow *)client;
    Py_CLEAR(flow->plan);
    Py_CLEAR(flow->address_pair);
    Py_CLEAR(flow->client);
    Py_CLEAR(flow->decision);
    Py_CLEAR(flow->latest);
    Py_CLEAR(flow->envelope.address_pair);
}

/* Time-outs ------------------------------------------------------------------------------------ */

/* Returns whether the flow has a pin that may be due for renewal. A remembered one is not. */
static int
may_need_renewal(FastPath *self, const Flow *flow)
{
    if (flow->client == Py_None)
        return 0;
    PyObject *session = recall_session(self, listener_of(flow->plan)->context, flow->client);
    return session == NULL || PyTuple_GET_ITEM(session, BACKEND) != flow->plan->backend;
}

/* Does as `UdpFlow.check_deadline`. */
static int
flow_is_due(FastPath *self, Native *client, double now)
{
    Flow *flow = (Flow *)client;
    UdpPlan *udp = listener_of(flow->plan);
    if (clients_of(udp->context)->draining)
        return flow_to_python(self, client);
    if (flow->asked_at && now - flow->asked_at >= WAITED_S) {
        flow->asked_at = 0;
        flow->plan->unanswered++;
    }
    if (now >= flow->progress_at + udp->idle_s)
        return end_flow_by(self, flow, 1);
    if (udp->is_split || !flow->plan->is_sticky || may_need_renewal(self, flow)) {
        PyObject *stays = call_method((PyObject *)udp, "renew", "OOO", flow->plan, flow->decision,
                                      flow->address_pair);
        if (succeeded(stays) < 0)
            return -1;
        if (stays != Py_True)
            return end_flow_by(self, flow, 0);
    }
    /* The cause may have passed, so ask Python again. */
    if (flow->envelope.address_pair == Py_None)
        Py_CLEAR(flow->envelope.address_pair);
    /* Flows that last are checked together at whole seconds, which saves wake-ups. */
    double due_at = Py_MIN(flow->progress_at + udp->idle_s, now + flow->recheck_s);
    return check_native_at(client, floor(due_at) > now + 1 ? floor(due_at) : due_at);
}

/* Datagrams of a flow -------------------------------------------------------------------------- */

/* Sends the `parts` of a datagram between the two addresses; see `pack_address_pair`. */
static ssize_t
send_between(int fd, PyObject *address_pair, struct iovec *parts, size_t count)
{
    const struct sockaddr *to = &source_in(address_pair)->any;
    int is_six = to->sa_family == AF_INET6;
    socklen_t to_bytes = is_six ? sizeof(struct sockaddr_in6) : sizeof(struct sockaddr_in);
    Span from = without_first(span_of(address_pair), to_bytes);
    assert(from.size || count == 1);
    if (!from.size)
        return sendto(fd, parts->iov_base, parts->iov_len, 0, to, to_bytes);
    PacketInfo info = {.room = {0}};
    info.head.cmsg_len = CMSG_LEN(from.size);
    info.head.cmsg_level = is_six ? IPPROTO_IPV6 : IPPROTO_IP;
    info.head.cmsg_type = is_six ? IPV6_PKTINFO : IP_PKTINFO;
    Writer control = ARRAY_WRITER(info.room);
    advance(&control, CMSG_LEN(0));
    append(&control, from);
    if (control.has_overflowed)
        return -1;
    struct msghdr message = {.msg_name = (void *)to,
                             .msg_namelen = to_bytes,
                             .msg_iov = parts,
                             .msg_iovlen = count,
                             .msg_control = &info,
                             .msg_controllen = CMSG_SPACE(from.size)};
    return sendmsg(fd, &message, 0);
}

static int
count_unread_replies(UdpPlan *udp, Flow *flow)
{
    uint32_t drops = dropped_by_kernel(flow->fd);
    uint32_t new_drops = drops - (uint32_t)flow->unread;
    flow->unread = drops;
    return new_drops
               ? succeeded(call_method((PyObject *)udp, "count_unread_replies", "I", new_drops))
               : 0;
}

/* Does as `UdpFlow._on_replies`. */
static int
receive_replies(FastPath *self, Native *client, int fd, uint32_t Py_UNUSED(mask))
{
    Flow *flow = (Flow *)client;
    FlowPlan *plan = flow->plan;
    UdpPlan *udp = listener_of(plan);
    char *buffer = PyByteArray_AS_STRING(udp->buffer);
    long long sent_before = flow->sent;
    for (long left = REPLIES_PER_EVENT_MAX; left > 0; left--) {
        ssize_t size = recv(fd, buffer, PyByteArray_GET_SIZE(udp->buffer), 0);
        if (size < 0 && errno == EAGAIN)
            break;
        if (size < 0)
            return give_up_flow(self, flow, errno, (Span){0});
        flow->progress_at = self->now_s;
        flow->asked_at = 0;
        Py_SETREF(flow->latest, Py_NewRef(Py_None));
        udp->may_pause = 0;
        flow->sent++;
        flow->sent_bytes += size;
        plan->sent_bytes += size;
        if (self->now_s - flow->served_at >= SERVED_EVERY_S) {
            flow->served_at = self->now_s;
            plan->served++;
        }
        if (INTEGER(backend, failures, plan->backend) &&
            SET_INTEGER(backend, failures, plan->backend, 0) < 0)
            return -1;
        if (send_between((int)udp->fd, flow->address_pair, &(struct iovec){buffer, size}, 1) < 0)
            udp->unsent++;
        else
            udp->down_bytes += size;
        if (flow->sent == flow->received) /* Each has its reply, so another one is unlikely. */
            break;
    }
    return flow->sent > sent_before + 1 ? count_unread_replies(udp, flow) : 0;
}

/* Returns whether the flow sends from its client's address; -1 with an exception. */
static int
has_envelope(UdpPlan *udp, Flow *flow)
{
    Envelope *envelope = &flow->envelope;
    if (!flow->plan->is_transparent || envelope->address_pair == Py_None)
        return 0;
    if (envelope->address_pair != NULL && udp->raw_fd >= 0)
        return 1;
    PeerAddress backend;
    socklen_t size = sizeof(backend);
    if (getpeername(flow->fd, &backend.any, &size) < 0)
        return 0;
    PyObject *found = call_method((PyObject *)udp, "envelope_for", "Oy#", flow->address_pair,
                                  &backend, (Py_ssize_t)size);
    if (found == NULL)
        return -1;
    PyObject *address_pair = Py_None;
    int is_valid =
        found == Py_None || PyArg_ParseTuple(found, "SHHH", &address_pair, &envelope->client_port,
                                             &envelope->backend_port, &envelope->partial_sum);
    if (is_valid)
        Py_XSETREF(envelope->address_pair, Py_NewRef(address_pair));
    Py_DECREF(found);
    return is_valid ? address_pair != Py_None : -1;
}

/* Does as `send_in_envelope` in `net/sockets/transparent.py`. */
static ssize_t
send_in_envelope(int fd, const Envelope *envelope, Span datagram)
{
    const uint8_t *bytes = (const uint8_t *)datagram.at;
    size_t size = datagram.size;
    size_t length = sizeof(struct udphdr) + size;
    uint32_t sum = envelope->partial_sum + 2 * length;
    for (size_t i = 0; i + 1 < size; i += 2)
        sum += bytes[i] << 8 | bytes[i + 1];
    if (size % 2)
        sum += bytes[size - 1] << 8;
    struct udphdr header = {.source = htons(envelope->client_port),
                            .dest = htons(envelope->backend_port),
                            .len = htons(length),
                            .check = htons(0xFFFF - sum % 0xFFFF)};
    struct iovec parts[] = {{&header, sizeof(header)}, {(void *)bytes, size}};
    return send_between(fd, envelope->address_pair, parts, 2);
}

/* Does as `UdpFlow.forward`. */
static int
forward_datagram(FastPath *self, Flow *flow, Span datagram)
{
    UdpPlan *udp = listener_of(flow->plan);
    if (flow->fd < 0 || !takes_datagrams(flow->plan))
        return give_up_flow(self, flow, 0, datagram);
    __builtin_prefetch(flow->latest); /* Among thousands of flows, few are in the CPU's cache. */
    int is_transparent = has_envelope(udp, flow);
    if (is_transparent < 0)
        return -1;
    int is_sent = is_transparent
                      ? send_in_envelope((int)udp->raw_fd, &flow->envelope, datagram) >= 0
                      : send(flow->fd, datagram.at, datagram.size, 0) >= 0;
    if (!is_sent && errno == ECONNREFUSED)
        return give_up_flow(self, flow, errno, datagram);
    flow->progress_at = self->now_s;
    flow->received++;
    flow->received_bytes += (long long)datagram.size;
    flow->plan->received_bytes += (long long)datagram.size;
    if (!flow->asked_at)
        flow->asked_at = self->now_s;
    else if (self->now_s - flow->asked_at >= SILENT_S) {
        flow->asked_at = 0;
        flow->plan->unanswered++;
    }
    if (!is_sent) {
        udp->unsent++;
        return 0;
    }
    udp->up_bytes += (long long)datagram.size;
    if (is_transparent) /* A refusal goes to the client, so nothing is sent again. */
        return 0;
    PyObject *latest = datagram.size > (size_t)KEPT_BYTES_MAX
                           ? Py_NewRef(Py_None)
                           : PyBytes_FromStringAndSize(datagram.at, datagram.size);
    if (latest == NULL)
        return -1;
    Py_SETREF(flow->latest, latest);
    return 0;
}

static const NativeKind FLOW = {.size_bytes = sizeof(Flow),
                                .on_event = receive_replies,
                                .on_due = flow_is_due,
                                .to_python = flow_to_python,
                                .abort = abort_flow,
                                .clear = clear_flow};

/* New flows ------------------------------------------------------------------------------------ */

/* Enters a flow like `model`, which borrows its objects; the result is borrowed too, or NULL. */
static Flow *
enter_flow(Flow model)
{
    UdpPlan *udp = listener_of(model.plan);
    NativeClients *among = (NativeClients *)clients_of(udp->context)->native;
    Flow *flow = (Flow *)new_native(among, &FLOW, model.native.due_at);
    if (flow == NULL)
        return NULL;
    if (PyObject_SetItem(udp->flows, model.address_pair, (PyObject *)flow) < 0) {
        release_native(&flow->native);
        return NULL;
    }
    flow->native.began_at = model.native.began_at;
    model.native = flow->native;
    *flow = model;
    Py_INCREF(flow->plan);
    Py_INCREF(flow->address_pair);
    Py_INCREF(flow->client);
    Py_INCREF(flow->decision);
    Py_INCREF(flow->latest);
    flow->plan->flows++;
    return flow;
}

PyObject *
FastPath_route_of(FastPath *Py_UNUSED(self), PyObject *client)
{
    const Flow *flow = (Flow *)client;
    if (!Py_IS_TYPE(client, &Native_Type) || flow->native.kind != &FLOW || !flow->native.among)
        return Py_NewRef(Py_None);
    return PyTuple_Pack(2, flow->plan->backend, flow->decision);
}

PyObject *
FastPath_own_flow(FastPath *self, PyObject *args)
{
    Flow model = {0}, *flow;
    if (!PyArg_ParseTuple(args, "O!SO" FLOW_STATE, FlowPlan_class, &model.plan, &model.address_pair,
                          &model.client, FLOW_STATE_OF(&model.)) ||
        follow_reactor(self) < 0 || (flow = enter_flow(model)) == NULL ||
        take_events(self, &flow->native, flow->fd) < 0)
        return NULL;
    Py_RETURN_NONE;
}

/* Ends the flow whose client has been silent for the longest time. */
static int
evict_flow(FastPath *self, UdpPlan *udp)
{
    PyObject *keys = PyObject_GetIter(udp->flows);
    PyObject *address_pair = keys == NULL ? NULL : PyIter_Next(keys);
    PyObject *flow = address_pair == NULL ? NULL : PyObject_GetItem(udp->flows, address_pair);
    Py_XDECREF(keys);
    Py_XDECREF(address_pair);
    if (flow == NULL)
        return PyErr_Occurred() ? -1 : 0;
    udp->evicted++;
    int result = Py_IS_TYPE(flow, &Native_Type) ? abort_flow(self, (Native *)flow)
                                                : call(self, flow, "abort", NULL);
    Py_DECREF(flow);
    return result;
}

/* Does as `UdpListener._make_room`. */
static int
make_room_for_flow(FastPath *self, UdpPlan *udp)
{
    if (PyDict_GET_SIZE(udp->flows) >= udp->flows_max)
        return evict_flow(self, udp);
    Py_ssize_t flows = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(udp->owners); i++)
        flows += PyDict_GET_SIZE(AS(UdpPlan, PyList_GET_ITEM(udp->owners, i))->flows);
    return flows < udp->all_flows_max ? 0 : call(self, udp->ports, "make_room", NULL);
}

/* Does as `NewClientGate.admit` for an address that it has admitted before; 0: it has to decide. */
static int
admit_again(FastPath *self, const UdpPlan *udp, PyObject *client)
{
    if (!udp->checks_address)
        return 1;
    PyObject *key = PyDict_GetItem(udp->admitted, client);
    if (key == NULL || udp->rate == Py_None)
        return key != NULL;
    return admit(udp->rate, key, self->now, &(int){0});
}

/* Returns the decision that Python has left for a new flow of `client`; borrowed, or NULL. */
static PyObject *
known_decision(FastPath *self, const UdpPlan *udp, PyObject *client)
{
    if (udp->picks == Py_None)
        return recall_session(self, udp->context, client);
    const PreparedPicks *picks = AS(PreparedPicks, udp->picks);
    Py_ssize_t size = PyList_GET_SIZE(picks->prepared);
    return size && self->now_s < picks->until ? PyList_GET_ITEM(picks->prepared, size - 1) : NULL;
}

/* Admits a new flow, and returns as `UdpPlan.begin`, which it calls unless all is known. */
static PyObject *
admit_flow(FastPath *self, UdpPlan *udp, PyObject *address_pair, PyObject *client, size_t size)
{
    ListenerClients *clients = clients_of(udp->context);
    const PeerAddress *source = source_in(address_pair);
    int is_mapped =
        source->any.sa_family == AF_INET6 && IN6_IS_ADDR_V4MAPPED(&source->six.sin6_addr);
    PyObject *known = clients->draining || is_mapped ? NULL : known_decision(self, udp, client);
    PyObject *plan = known ? PyDict_GetItem(udp->plans, PyTuple_GET_ITEM(known, BACKEND)) : NULL;
    int is_usable = plan != NULL && PyBytes_GET_SIZE(AS(FlowPlan, plan)->address);
    int is_admitted = is_usable ? admit_again(self, udp, client) : 0;
    if (is_admitted <= 0)
        return is_admitted < 0 || sync_reactor(self) < 0
                   ? NULL
                   : call_method((PyObject *)udp, "begin", "OOn", address_pair, client, size);
    int has_pin = udp->picks == Py_None;
    clients->accepted++;
    udp->pins_hit += has_pin;
    count_session(known);
    PyObject *choice = PyTuple_Pack(3, plan, PyTuple_GET_ITEM(known, DECISION), boolean(has_pin));
    if (choice == NULL || (!has_pin && drop_last(AS(PreparedPicks, udp->picks)->prepared) < 0) ||
        make_room_for_flow(self, udp) < 0)
        Py_CLEAR(choice);
    return choice;
}

/* Returns a new flow, borrowed; NULL if Python has taken its datagram, or with an exception. */
static Flow *
begin_flow(FastPath *self, UdpPlan *udp, PyObject *address_pair, size_t size)
{
    PyObject *client = name_peer(source_in(address_pair));
    PyObject *choice = client == NULL ? NULL : admit_flow(self, udp, address_pair, client, size);
    Flow *flow = NULL;
    if (choice != NULL && choice != Py_None)
        flow = enter_flow((Flow){
            .native.began_at = self->now_s,
            .native.due_at = self->now_s + Py_MIN(udp->recheck_s, SILENT_S),
            .plan = AS(FlowPlan, PyTuple_GET_ITEM(choice, 0)),
            .decision = PyTuple_GET_ITEM(choice, 1),
            .client = PyTuple_GET_ITEM(choice, 2) == Py_True ? client : Py_None,
            .address_pair = address_pair,
            .latest = Py_None,
            .fd = -1,
            .progress_at = self->now_s,
            .served_at = -Py_HUGE_VAL,
            .recheck_s = udp->recheck_s,
        });
    Py_XDECREF(choice);
    Py_XDECREF(client);
    return flow == NULL || count_use(flow->plan->backend, 1) < 0 ? NULL : flow;
}

/* Does as `FlowPorts.is_in_cooldown`, for the port of `fd`. */
static int
has_port_in_cooldown(const UdpPlan *udp, int fd)
{
    if (!PyDict_GET_SIZE(udp->cooldowns))
        return 0;
    PyObject *port = PyLong_FromLong(local_port(fd));
    int is_in_cooldown = port == NULL ? -1 : PyDict_Contains(udp->cooldowns, port);
    if (is_in_cooldown > 0) {
        PyObject *answer = call_method(udp->ports, "is_in_cooldown", "O", port);
        is_in_cooldown = succeeded(answer) < 0 ? -1 : answer == Py_True;
    }
    Py_XDECREF(port);
    return is_in_cooldown;
}

/* Does as `FlowPorts.open`. If the kernel refuses, the flow has no socket, and goes to Python. */
static int
connect_flow(FastPath *self, UdpPlan *udp, Flow *flow)
{
    for (long draws = 0;; draws++) {
        if (open_socket(self, udp->spares, flow->plan->address, &flow->native, &flow->fd) < 0)
            return -1;
        int fd = flow->fd,
            is_in_cooldown = draws < PORT_DRAWS_MAX ? has_port_in_cooldown(udp, fd) : 0;
        if (is_in_cooldown <= 0)
            return is_in_cooldown;
        flow->fd = -1;
        if (keep_socket(self, udp->spares, fd) < 0)
            return -1;
    }
}

/* The listening socket ------------------------------------------------------------------------- */

/* Does as `UdpListener._pass_on`. */
static int
take_datagram(FastPath *self, UdpPlan *udp, PyObject *address_pair, Span datagram)
{
    PyObject *found = PyDict_GetItem(udp->flows, address_pair);
    if (found == NULL || !Py_IS_TYPE(found, &Native_Type)) { /* Python expects it in `buffer`. */
        Writer buffer = writer_of(
            (Buffer){PyByteArray_AS_STRING(udp->buffer), PyByteArray_GET_SIZE(udp->buffer)});
        append(&buffer, datagram);
    }
    if (found != NULL && !Py_IS_TYPE(found, &Native_Type))
        return sync_reactor(self) < 0 ? -1
                                      : succeeded(call_method((PyObject *)udp, "pass_on", "On",
                                                              address_pair, datagram.size));
    Flow *flow = found != NULL ? (Flow *)found : begin_flow(self, udp, address_pair, datagram.size);
    if (flow == NULL)
        return PyErr_Occurred() ? -1 : 0;
    __builtin_prefetch(&flow->received);
    __builtin_prefetch(flow->envelope.address_pair);
    Py_INCREF(flow);
    int result = found != NULL
                     ? succeeded(PyObject_CallOneArg(udp->move_to_end, flow->address_pair))
                     : connect_flow(self, udp, flow);
    if (result < 0 || forward_datagram(self, flow, datagram) < 0) {
        udp->unsent++;
        result = report_failure((PyObject *)flow);
    }
    Py_DECREF(flow);
    return result;
}

/* Does as `pack_address_pair`, for a datagram that has been received. */
static PyObject *
address_pair_of_datagram(const struct msghdr *message)
{
    char room[sizeof(PeerAddress) + sizeof(struct in6_pktinfo)];
    Writer address_pair = ARRAY_WRITER(room);
    append(&address_pair, (Span){message->msg_name, message->msg_namelen});
    const struct cmsghdr *info = CMSG_FIRSTHDR(message);
    if (info != NULL && info->cmsg_level == IPPROTO_IPV6 && info->cmsg_type == IPV6_PKTINFO)
        append(&address_pair, (Span){(const char *)CMSG_DATA(info), sizeof(struct in6_pktinfo)});
    else if (info != NULL && info->cmsg_level == IPPROTO_IP && info->cmsg_type == IP_PKTINFO) {
        struct in_pktinfo to;
        memcpy(&to, CMSG_DATA(info), sizeof(to));
        struct in_pktinfo from = {.ipi_spec_dst = to.ipi_spec_dst};
        append(&address_pair, (Span){(const char *)&from, sizeof(from)});
    }
    if (address_pair.has_overflowed) {
        raise_overflow("the addresses of a datagram");
        return NULL;
    }
    return PyBytes_FromStringAndSize(room, written(&address_pair).size);
}

/* Tells Python if the result of `dropped_by_kernel` has changed. */
static int
look_for_drops(FastPath *self, UdpPlan *udp)
{
    uint32_t drops = dropped_by_kernel((int)udp->fd);
    if (drops == udp->unread)
        return 0;
    udp->unread = drops;
    return call(self, (PyObject *)udp, "count_unread", NULL);
}

/* Reads up to `DATAGRAMS_PER_READ` datagrams and forwards them. Returns their number. */
static int
read_datagrams(FastPath *self, UdpPlan *udp)
{
    size_t room = PyByteArray_GET_SIZE(udp->buffer);
    if (self->datagrams == NULL)
        self->datagrams = PyMem_Malloc(DATAGRAMS_PER_READ * room);
    if (self->datagrams == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    PeerAddress sources[DATAGRAMS_PER_READ];
    _Alignas(PacketInfo) char infos[DATAGRAMS_PER_READ][sizeof(PacketInfo)];
    struct iovec places[DATAGRAMS_PER_READ];
    struct mmsghdr messages[DATAGRAMS_PER_READ];
    for (size_t i = 0; i < DATAGRAMS_PER_READ; i++) {
        places[i] = (struct iovec){self->datagrams + i * room, room};
        messages[i].msg_hdr = (struct msghdr){.msg_name = &sources[i],
                                              .msg_namelen = sizeof(sources[i]),
                                              .msg_iov = &places[i],
                                              .msg_iovlen = 1,
                                              .msg_control = infos[i],
                                              .msg_controllen = sizeof(infos[i])};
    }
    int count = recvmmsg((int)udp->fd, messages, DATAGRAMS_PER_READ, 0, NULL);
    if (count < 0)
        return 0; /* An error belongs to an earlier reply; epoll reports any datagrams again. */
    for (int i = 0; i < count; i++) {
        PyObject *address_pair = address_pair_of_datagram(&messages[i].msg_hdr);
        Span datagram = {places[i].iov_base, messages[i].msg_len};
        int failed = !address_pair || take_datagram(self, udp, address_pair, datagram) < 0;
        Py_XDECREF(address_pair);
        if (failed && report_failure((PyObject *)udp) < 0)
            return -1;
    }
    return count;
}

int
receive_datagrams(FastPath *self, PyObject *plan)
{
    UdpPlan *udp = AS(UdpPlan, plan);
    long reads = 0;
    int count;
    do {
        count = read_datagrams(self, udp);
        if (count < 0)
            return -1;
        reads += count;
    } while (count == DATAGRAMS_PER_READ && reads < DATAGRAMS_PER_EVENT_MAX);
    /* A short queue is rarely full, and `UdpListener.sum_up` looks for drops too. */
    if (reads >= DATAGRAMS_PER_EVENT_MAX && look_for_drops(self, udp) < 0)
        return -1;
    return coalesce_reads(self, udp, reads, receive_datagrams) < 0 ? -1 : 1;
}
