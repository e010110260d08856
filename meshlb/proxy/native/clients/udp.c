/* Serves UDP flows without Python objects. A flow is the datagrams between one client address and
 * its backend; each flow has its own socket to the backend.
 *
 * A `UdpPlan` has the settings and counters of a listener, and a `FlowPlan` those of its flows to
 * one backend; see `listeners/udp_plan.py`. A pin is the stick-table entry of a client. Unless they
 * say otherwise, functions that return an int return 0, or -1 with an exception set.
 */
#include "udp.h"

#include "../backend/connections.h"
#include "../plan/decisions.h"
#include "../plan/rate_limits.h"
#include "accepting.h"
#include "udp_coalescing.h"
#include "udp_sockets.h"

#include <netinet/udp.h>

/* The most datagrams that one system call reads. Their buffer is large, but only the pages that
 * datagrams have reached take up memory.
 */
enum { DATAGRAMS_PER_READ = 16 };

/* What a flow needs to send from its client's address, through a raw socket (transparent mode).
 * `UdpPlan.envelope_for` computes it. */
typedef struct {
    /* The backend's address and the client's, packed. It is NULL until Python has been asked, and
     * None if the flow cannot be sent transparently. */
    PyObject *address_pair;
    uint16_t client_port, backend_port;
    uint16_t partial_sum; /* The part of the UDP checksum for addresses, ports and protocol. */
} TransparentHeaders;

typedef struct {
    Native native;
    FlowPlan *plan;
    /* Its key in `UdpPlan.flows`: the client's sockaddr, followed by a pktinfo with the local
     * address if that is known. */
    PyObject *address_pair;
    PyObject *client;   /* The client's IP address if the flow has a session key; else None. */
    PyObject *decision; /* The routing decision, which C keeps for Python. */
    TransparentHeaders transparent;
    /* The remaining fields correspond to those of Python's `FlowState`. */
    PyObject *latest; /* The client's last datagram while unanswered, for a retry; or None. */
    int fd;           /* The socket to the backend; -1 if there is none. */
    double progress_at;
    double asked_at;  /* When the oldest unanswered datagram arrived; 0 if there is none. */
    double served_at; /* When a reply last made the flow count as served. */
    double recheck_s; /* The longest time between two checks in `on_flow_deadline`. */
    long long received, received_bytes; /* The datagrams from the client. */
    long long sent, sent_bytes;         /* The replies to the client. */
    long long unread; /* The replies that the kernel has dropped at `fd`, as far as counted. */
} Flow;

/* The format and the fields of `FlowState`. The argument is a prefix for each field: `flow->` gives
 * the values for `Py_BuildValue`, and `&flow.` the addresses for `PyArg_ParseTuple`.
 */
#define FLOW_STATE "(OOiddddddLLLLL)"
/* clang-format off */
#define FLOW_STATE_OF(prefix) \
    prefix decision, prefix latest, prefix fd, prefix native.began_at, prefix native.due_at, \
    prefix progress_at, prefix asked_at, prefix served_at, prefix recheck_s, \
    prefix received, prefix received_bytes, prefix sent, prefix sent_bytes, prefix unread
/* clang-format on */

/* An aligned buffer for the control message that has a datagram's local address. */
typedef union {
    struct cmsghdr header;
    char bytes[CMSG_SPACE(sizeof(struct in6_pktinfo))];
} PacketInfo;

static inline UdpPlan *
listener_of(const FlowPlan *plan)
{
    return AS(UdpPlan, plan->listener);
}

/* Returns the socket address with which a packed `address_pair` begins. */
static inline const PeerAddress *
sockaddr_of(PyObject *address_pair)
{
    return (const void *)PyBytes_AS_STRING(address_pair);
}

/* Returns whether the backend of `plan` accepts its existing sessions, and its port is open. */
static int
accepts_datagrams(const FlowPlan *plan)
{
    PyObject *closed_ports = listener_of(plan)->closed_ports;
    return GET(backend, accepts_pinned, plan->backend) == Py_True &&
           !(PyDict_GET_SIZE(closed_ports) && PyDict_GetItem(closed_ports, plan->backend));
}

/* The end of a flow ---------------------------------------------------------------------------- */

/* Ends a flow: frees its socket, removes it from the listener's table, and logs it. */
static int
end_flow(FastPath *self, Flow *flow, int has_timed_out)
{
    UdpPlan *udp = listener_of(flow->plan);
    release_native(&flow->native);
    flow->plan->flows--;

    /* A late reply must not reach another client, so the local port gets a cooldown before it is
     * reused. A single query that has got its answer needs none. */
    int cooldown_port = flow->received == 1 && flow->sent == 1 ? 0 : local_port(flow->fd);
    /* Keep the socket as a spare for a later flow only if it has dropped nothing: that flow would
     * inherit the kernel's count of drops.
     */
    int result = has_timed_out && !flow->unread ? keep_as_spare(self, udp->spare_sockets, flow->fd)
                                                : unwatch_and_close(self, flow->fd);
    if (result < 0 || PyObject_DelItem(udp->flows, flow->address_pair) < 0)
        return end_backend_use_after_error(self, flow->plan->backend);
    if (end_backend_use(self, flow->plan->backend, 0) < 0 ||
        (cooldown_port &&
         discard_result(call_method(udp->ports, "start_cooldown", "i", cooldown_port)) < 0))
        return -1;

    if (!udp->is_logged)
        return 0;
    if (sync_reactor(self) < 0)
        return -1;
    return discard_result(call_method((PyObject *)udp, "log_end", "OO" FLOW_STATE "i", flow->plan,
                                      flow->address_pair, FLOW_STATE_OF(flow->), has_timed_out));
}

static int
abort_flow(FastPath *self, Native *client)
{
    return end_flow(self, (Flow *)client, 0);
}

/* Hands `flow` off to Python. `error` is the `errno` that its socket has reported, or 0. `unsent`
 * is a datagram that has yet to be forwarded, or is absent.
 */
static int
hand_off_flow(FastPath *self, Flow *flow, int error, Span unsent)
{
    if (sync_reactor(self) < 0)
        return -1;
    release_native(&flow->native);
    flow->plan->flows--;
    int result = discard_result(call_method(flow->plan->listener, "adopt", "OO" FLOW_STATE "iy#",
                                            flow->plan, flow->address_pair, FLOW_STATE_OF(flow->),
                                            error, unsent.at, (Py_ssize_t)unsent.size));
    if (result == 0)
        return 0;
    /* `adopt` raises only before it has taken the socket, so the flow is ended here instead. */
    flow->plan->flows++;
    return fail_after_release(self, &flow->native, abort_flow);
}

static int
flow_to_python(FastPath *self, Native *client)
{
    return hand_off_flow(self, (Flow *)client, 0, (Span){0});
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
    Py_CLEAR(flow->transparent.address_pair);
}

/* Time-outs ------------------------------------------------------------------------------------ */

/* Returns whether the flow has a pin that may be due for renewal. A cached decision expires when
 * its pin is due, so a valid one for the same backend rules that out.
 */
static int
may_need_renewal(FastPath *self, const Flow *flow)
{
    if (flow->client == Py_None)
        return 0;
    PyObject *session = find_cached_session(self, listener_of(flow->plan)->context, flow->client);
    return session == NULL || PyTuple_GET_ITEM(session, BACKEND) != flow->plan->backend;
}

/* Ends an idle flow, or else renews its pin, like Python's `UdpFlow.check_deadline`. */
static int
on_flow_deadline(FastPath *self, Native *client, double now)
{
    Flow *flow = (Flow *)client;
    UdpPlan *udp = listener_of(flow->plan);
    if (clients_of(udp->context)->draining)
        return flow_to_python(self, client);
    if (flow->asked_at && now - flow->asked_at >= GAVE_UP_AFTER_S) {
        flow->asked_at = 0;
        flow->plan->unanswered++;
    }
    if (now >= flow->progress_at + udp->idle_s)
        return end_flow(self, flow, 1);

    /* Python renews the pin. It may also end the flow, if an operator has moved sessions out of its
     * pool, or if its client can return to a better backend. */
    /* A split listener divides its flows between several pools. */
    if (udp->is_split || !flow->plan->is_sticky || may_need_renewal(self, flow)) {
        PyObject *may_continue = call_method((PyObject *)udp, "renew", "OOO", flow->plan,
                                             flow->decision, flow->address_pair);
        if (discard_result(may_continue) < 0)
            return -1;
        if (may_continue != Py_True)
            return end_flow(self, flow, 0);
    }

    /* If the flow could not be sent transparently, the cause may have passed, so ask again. */
    if (flow->transparent.address_pair == Py_None)
        Py_CLEAR(flow->transparent.address_pair);
    /* Long-lived flows are checked together at whole seconds, which saves wake-ups. */
    double due_at = Py_MIN(flow->progress_at + udp->idle_s, now + flow->recheck_s);
    return set_native_deadline(client, floor(due_at) > now + 1 ? floor(due_at) : due_at);
}

/* Datagrams of a flow -------------------------------------------------------------------------- */

/* Sends one datagram, which consists of `count` `parts`, to the socket address in `address_pair`.
 * If a pktinfo follows that address, it sets the datagram's source. The result is that of
 * sendmsg(2).
 */
static ssize_t
send_between(int fd, PyObject *address_pair, struct iovec *parts, size_t count)
{
    const struct sockaddr *to = &sockaddr_of(address_pair)->any;
    int is_ipv6 = to->sa_family == AF_INET6;
    socklen_t to_bytes = is_ipv6 ? sizeof(struct sockaddr_in6) : sizeof(struct sockaddr_in);
    Span source_info = without_first(span_of(address_pair), to_bytes);
    assert(source_info.size || count == 1);
    if (!source_info.size)
        return sendto(fd, parts->iov_base, parts->iov_len, 0, to, to_bytes);

    PacketInfo info = {.bytes = {0}};
    info.header.cmsg_len = CMSG_LEN(source_info.size);
    info.header.cmsg_level = is_ipv6 ? IPPROTO_IPV6 : IPPROTO_IP;
    info.header.cmsg_type = is_ipv6 ? IPV6_PKTINFO : IP_PKTINFO;
    Writer control = ARRAY_WRITER(info.bytes);
    advance(&control, CMSG_LEN(0));
    append(&control, source_info);
    if (control.has_overflowed)
        return -1;
    struct msghdr message = {.msg_name = (void *)to,
                             .msg_namelen = to_bytes,
                             .msg_iov = parts,
                             .msg_iovlen = count,
                             .msg_control = &info,
                             .msg_controllen = CMSG_SPACE(source_info.size)};
    return sendmsg(fd, &message, 0);
}

/* Reports the replies that the kernel has dropped at the flow's socket since the last call. */
static int
count_unread_replies(UdpPlan *udp, Flow *flow)
{
    uint32_t drops = dropped_by_kernel(flow->fd);
    uint32_t new_drops = drops - (uint32_t)flow->unread;
    flow->unread = drops;
    return new_drops ? discard_result(
                           call_method((PyObject *)udp, "count_unread_replies", "I", new_drops))
                     : 0;
}

/* Forwards the backend's replies to the client, like Python's `UdpFlow._on_replies`. */
static int
receive_replies(FastPath *self, Native *client, int fd, uint32_t Py_UNUSED(mask))
{
    Flow *flow = (Flow *)client;
    FlowPlan *plan = flow->plan;
    UdpPlan *udp = listener_of(plan);
    char *buffer = PyByteArray_AS_STRING(udp->buffer);
    long long sent_before = flow->sent;
    for (long reads_left = REPLIES_PER_EVENT_MAX; reads_left > 0; reads_left--) {
        ssize_t size = recv(fd, buffer, PyByteArray_GET_SIZE(udp->buffer), 0);
        if (size < 0 && errno == EAGAIN)
            break;
        if (size < 0)
            return hand_off_flow(self, flow, errno, (Span){0});

        flow->progress_at = self->now_s;
        flow->asked_at = 0;
        Py_SETREF(flow->latest, Py_NewRef(Py_None));
        udp->may_pause_reads = 0; /* Reads are delayed only at a listener that has never replied. */
        flow->sent++;
        flow->sent_bytes += size;
        plan->sent_bytes += size;
        if (self->now_s - flow->served_at >= COUNT_SERVED_EVERY_S) {
            flow->served_at = self->now_s;
            plan->served++;
        }
        /* A reply shows that the backend works, so reset its count of failures. */
        if (INTEGER(backend, failures, plan->backend) &&
            SET_INTEGER(backend, failures, plan->backend, 0) < 0)
            return -1;

        if (send_between((int)udp->fd, flow->address_pair, &(struct iovec){buffer, size}, 1) < 0)
            udp->unsent++;
        else
            udp->down_bytes += size;
        /* If each datagram has its reply, another reply is unlikely; save the system call. */
        if (flow->sent == flow->received)
            break;
    }
    /* Look for drops only after a burst: one reply is unlikely to have filled the queue. */
    return flow->sent > sent_before + 1 ? count_unread_replies(udp, flow) : 0;
}

/* Returns whether the flow's datagrams are sent from its client's address (transparent mode), or -1
 * with an exception set. If necessary, it first asks Python for the headers.
 */
static int
prepare_transparent_send(UdpPlan *udp, Flow *flow)
{
    TransparentHeaders *headers = &flow->transparent;
    if (!flow->plan->is_transparent || headers->address_pair == Py_None)
        return 0;
    if (headers->address_pair != NULL && udp->raw_fd >= 0)
        return 1;

    PeerAddress backend;
    socklen_t size = sizeof(backend);
    if (getpeername(flow->fd, &backend.any, &size) < 0)
        return 0;
    PyObject *returned = call_method((PyObject *)udp, "envelope_for", "Oy#", flow->address_pair,
                                     &backend, (Py_ssize_t)size);
    if (returned == NULL)
        return -1;
    PyObject *address_pair = Py_None;
    int is_valid = returned == Py_None ||
                   PyArg_ParseTuple(returned, "SHHH", &address_pair, &headers->client_port,
                                    &headers->backend_port, &headers->partial_sum);
    if (is_valid)
        Py_XSETREF(headers->address_pair, Py_NewRef(address_pair));
    Py_DECREF(returned);
    return is_valid ? address_pair != Py_None : -1;
}

/* Sends `datagram` from the client's address through the raw socket `fd`, with a UDP header that is
 * built here. Python does the same in `net/sockets/transparent.py`.
 */
static ssize_t
send_transparently(int fd, const TransparentHeaders *headers, Span datagram)
{
    const uint8_t *bytes = (const uint8_t *)datagram.at;
    size_t size = datagram.size;
    size_t length = sizeof(struct udphdr) + size;
    /* The checksum (RFC 768) adds up 16-bit words. The length counts twice, since both the
     * pseudo-header and the UDP header have it.
     */
    uint32_t sum = headers->partial_sum + 2 * length;
    for (size_t i = 0; i + 1 < size; i += 2)
        sum += bytes[i] << 8 | bytes[i + 1];
    if (size % 2)
        sum += bytes[size - 1] << 8;
    struct udphdr header = {.source = htons(headers->client_port),
                            .dest = htons(headers->backend_port),
                            .len = htons(length),
                            .check = htons(0xFFFF - sum % 0xFFFF)};
    struct iovec parts[] = {{&header, sizeof(header)}, {(void *)bytes, size}};
    return send_between(fd, headers->address_pair, parts, 2);
}

/* Forwards a client's datagram to its backend, like Python's `UdpFlow.forward`. */
static int
forward_datagram(FastPath *self, Flow *flow, Span datagram)
{
    UdpPlan *udp = listener_of(flow->plan);
    if (flow->fd < 0 || !accepts_datagrams(flow->plan))
        return hand_off_flow(self, flow, 0, datagram);

    /* Start to load the previous datagram, which is released below. Among thousands of flows, few
     * are in the CPU's cache. */
    __builtin_prefetch(flow->latest);
    int is_transparent = prepare_transparent_send(udp, flow);
    if (is_transparent < 0)
        return -1;
    int is_sent = is_transparent
                      ? send_transparently((int)udp->raw_fd, &flow->transparent, datagram) >= 0
                      : send(flow->fd, datagram.at, datagram.size, 0) >= 0;
    if (!is_sent && errno == ECONNREFUSED) /* The backend's port is closed. */
        return hand_off_flow(self, flow, errno, datagram);
    /* These are Python's `NO_ROUTE_ERRNOS`. Python tries again, and waits for the route. */
    if (!is_sent &&
        (errno == ENETUNREACH || errno == EHOSTUNREACH || errno == EACCES || errno == EINVAL))
        return hand_off_flow(self, flow, 0, datagram);

    flow->progress_at = self->now_s;
    flow->received++;
    flow->received_bytes += (long long)datagram.size;
    flow->plan->received_bytes += (long long)datagram.size;
    if (!flow->asked_at)
        flow->asked_at = self->now_s;
    else if (self->now_s - flow->asked_at >= STILL_WAITING_AFTER_S) {
        flow->asked_at = 0;
        flow->plan->unanswered++;
    }
    if (!is_sent) {
        udp->unsent++;
        return 0;
    }
    udp->up_bytes += (long long)datagram.size;

    /* Keep a copy, so that Python can send it again if the backend refuses it. In transparent mode
     * a refusal goes to the client instead, so nothing is sent again. */
    if (is_transparent)
        return 0;
    PyObject *latest = datagram.size > (size_t)RESENDABLE_BYTES_MAX
                           ? Py_NewRef(Py_None)
                           : PyBytes_FromStringAndSize(datagram.at, datagram.size);
    if (latest == NULL)
        return -1;
    Py_SETREF(flow->latest, latest);
    return 0;
}

static const NativeKind FLOW = {.size_bytes = sizeof(Flow),
                                .on_event = receive_replies,
                                .on_deadline = on_flow_deadline,
                                .to_python = flow_to_python,
                                .abort = abort_flow,
                                .clear = clear_flow};

/* New flows ------------------------------------------------------------------------------------ */

/* Creates a flow as a copy of `model`, whose references are borrowed, and adds it to its listener's
 * table. Returns a borrowed reference, or NULL with an exception set.
 */
static Flow *
add_flow(Flow model)
{
    UdpPlan *udp = listener_of(model.plan);
    NativeClients *client_set = (NativeClients *)clients_of(udp->context)->native;
    Flow *flow = (Flow *)new_native(client_set, &FLOW, model.native.due_at);
    if (flow == NULL)
        return NULL;
    if (PyObject_SetItem(udp->flows, model.address_pair, (PyObject *)flow) < 0) {
        release_native(&flow->native);
        return NULL;
    }
    /* Copy all of `model`, but keep the header that `new_native` has filled in. */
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
    if (!Py_IS_TYPE(client, &Native_Type) || flow->native.kind != &FLOW || !flow->native.client_set)
        return Py_NewRef(Py_None);
    return PyTuple_Pack(2, flow->plan->backend, flow->decision);
}

PyObject *
FastPath_own_flow(FastPath *self, PyObject *args)
{
    Flow model = {0}, *flow;
    if (!PyArg_ParseTuple(args, "O!SO" FLOW_STATE, FlowPlan_class, &model.plan, &model.address_pair,
                          &model.client, FLOW_STATE_OF(&model.)) ||
        copy_reactor_time(self) < 0 || (flow = add_flow(model)) == NULL ||
        set_event_handler(self, &flow->native, flow->fd) < 0)
        return NULL;
    Py_RETURN_NONE;
}

/* Ends the flow whose client has been silent for the longest time. */
static int
evict_flow(FastPath *self, UdpPlan *udp)
{
    /* The table is in LRU order, and has both C structs and Python's `UdpFlow` objects. */
    PyObject *keys = PyObject_GetIter(udp->flows);
    PyObject *address_pair = keys == NULL ? NULL : PyIter_Next(keys);
    PyObject *flow = address_pair == NULL ? NULL : PyObject_GetItem(udp->flows, address_pair);
    Py_XDECREF(keys);
    Py_XDECREF(address_pair);
    if (flow == NULL)
        return PyErr_Occurred() ? -1 : 0;
    udp->evicted++;
    int result = Py_IS_TYPE(flow, &Native_Type) ? abort_flow(self, (Native *)flow)
                                                : call_python(self, flow, "abort", NULL);
    Py_DECREF(flow);
    return result;
}

/* Evicts a flow if this listener, or all listeners of the process together, have reached their
 * limit. Python's version is `UdpListener._evict_if_full`.
 */
static int
evict_if_full(FastPath *self, UdpPlan *udp)
{
    if (PyDict_GET_SIZE(udp->flows) >= udp->flows_max)
        return evict_flow(self, udp);
    Py_ssize_t total_flows = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(udp->listener_plans); i++)
        total_flows += PyDict_GET_SIZE(AS(UdpPlan, PyList_GET_ITEM(udp->listener_plans, i))->flows);
    return total_flows < udp->all_flows_max ? 0
                                            : call_python(self, udp->ports, "evict_if_full", NULL);
}

/* Checks a new flow against the listener's access rules and rate limit, if `NewClientGate.admit`
 * has admitted its address before. Returns 1 if the flow is admitted, 0 if Python has to decide, or
 * -1 with an exception set.
 */
static int
admit_known_address(FastPath *self, const UdpPlan *udp, PyObject *client)
{
    if (!udp->checks_address)
        return 1;
    PyObject *rate_limit_key = PyDict_GetItem(udp->admitted_addresses, client);
    if (rate_limit_key == NULL || udp->rate == Py_None)
        return rate_limit_key != NULL;
    return try_admit(udp->rate, rate_limit_key, self->now, &(int){0});
}

/* Returns a routing decision (`KnownSession`) for a new flow of `client`, as a borrowed reference;
 * or NULL if Python has to decide. It is the next of the picks that the balancer has made in
 * advance if the pool is not sticky, and otherwise the client's cached session.
 */
static PyObject *
find_ready_decision(FastPath *self, const UdpPlan *udp, PyObject *client)
{
    if (udp->picks == Py_None)
        return find_cached_session(self, udp->context, client);
    const PreparedPicks *picks = AS(PreparedPicks, udp->picks);
    Py_ssize_t size = PyList_GET_SIZE(picks->prepared);
    return size && self->now_s < picks->until ? PyList_GET_ITEM(picks->prepared, size - 1) : NULL;
}

/* Admits a new flow, and chooses its backend; it calls `UdpPlan.begin` unless C knows enough.
 *
 * Returns a tuple of the `FlowPlan`, the routing decision, and whether that has a session key.
 * Returns None if Python has refused the flow or serves it itself, or NULL with an exception set.
 */
static PyObject *
admit_flow(FastPath *self, UdpPlan *udp, PyObject *address_pair, PyObject *client,
           size_t datagram_bytes)
{
    ListenerClients *clients = clients_of(udp->context);
    const PeerAddress *source = sockaddr_of(address_pair);
    int is_ipv4_mapped =
        source->any.sa_family == AF_INET6 && IN6_IS_ADDR_V4MAPPED(&source->ipv6.sin6_addr);
    PyObject *session =
        clients->draining || is_ipv4_mapped ? NULL : find_ready_decision(self, udp, client);
    PyObject *plan =
        session ? PyDict_GetItem(udp->plans, PyTuple_GET_ITEM(session, BACKEND)) : NULL;
    /* A plan has no address if the backend's name has to be resolved first. */
    int supports_native_io = plan != NULL && PyBytes_GET_SIZE(AS(FlowPlan, plan)->address);
    int is_admitted = supports_native_io ? admit_known_address(self, udp, client) : 0;
    if (is_admitted <= 0)
        return is_admitted < 0 || sync_reactor(self) < 0
                   ? NULL
                   : call_method((PyObject *)udp, "begin", "OOn", address_pair, client,
                                 datagram_bytes);

    /* Without a pin, the decision was a prepared pick, which is now used up. */
    int has_pin = udp->picks == Py_None;
    clients->accepted++;
    udp->pins_hit += has_pin;
    count_session(session);
    PyObject *choice = PyTuple_Pack(3, plan, PyTuple_GET_ITEM(session, DECISION), boolean(has_pin));
    if (choice == NULL || (!has_pin && drop_last(AS(PreparedPicks, udp->picks)->prepared) < 0) ||
        evict_if_full(self, udp) < 0)
        Py_CLEAR(choice);
    return choice;
}

/* Returns a new flow without a socket, as a borrowed reference. Returns NULL if Python has handled
 * or refused the first datagram, or with an exception set.
 */
static Flow *
begin_flow(FastPath *self, UdpPlan *udp, PyObject *address_pair, size_t datagram_bytes)
{
    PyObject *client = format_peer_ip(sockaddr_of(address_pair));
    PyObject *choice =
        client == NULL ? NULL : admit_flow(self, udp, address_pair, client, datagram_bytes);
    Flow *flow = NULL;
    if (choice != NULL && choice != Py_None)
        flow = add_flow((Flow){
            .native.began_at = self->now_s,
            .native.due_at = self->now_s + Py_MIN(udp->recheck_s, STILL_WAITING_AFTER_S),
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
    return flow == NULL || add_to_connection_count(flow->plan->backend, 1) < 0 ? NULL : flow;
}

/* Returns whether the local port of `fd` was closed so recently that a late reply to its previous
 * flow may arrive; or -1 with an exception set. See `FlowPorts.is_in_cooldown`.
 */
static int
has_port_in_cooldown(const UdpPlan *udp, int fd)
{
    if (!PyDict_GET_SIZE(udp->cooldowns))
        return 0;
    PyObject *port = PyLong_FromLong(local_port(fd));
    int is_in_cooldown = port == NULL ? -1 : PyDict_Contains(udp->cooldowns, port);
    /* The entry may have expired; Python checks that. */
    if (is_in_cooldown > 0) {
        PyObject *answer = call_method(udp->ports, "is_in_cooldown", "O", port);
        is_in_cooldown = discard_result(answer) < 0 ? -1 : answer == Py_True;
    }
    Py_XDECREF(port);
    return is_in_cooldown;
}

/* Opens the flow's socket to its backend, and tries again while the kernel picks a port in
 * cooldown, like `FlowPorts.open`. If the kernel refuses, the flow gets no socket, and
 * `forward_datagram` hands it off to Python.
 */
static int
connect_flow(FastPath *self, UdpPlan *udp, Flow *flow)
{
    for (long attempts = 0;; attempts++) {
        if (open_flow_socket(self, udp->spare_sockets, flow->plan->address, &flow->native,
                             &flow->fd) < 0)
            return -1;
        int fd = flow->fd,
            is_in_cooldown = attempts < PORT_TRIES_MAX ? has_port_in_cooldown(udp, fd) : 0;
        if (is_in_cooldown <= 0)
            return is_in_cooldown;
        flow->fd = -1;
        if (keep_as_spare(self, udp->spare_sockets, fd) < 0)
            return -1;
    }
}

/* The listening socket ------------------------------------------------------------------------- */

/* Passes a datagram to its flow, which it creates if necessary, like
 * `UdpListener._forward_to_flow`.
 */
static int
dispatch_datagram(FastPath *self, UdpPlan *udp, PyObject *address_pair, Span datagram)
{
    PyObject *existing = PyDict_GetItem(udp->flows, address_pair);
    /* Python may need the datagram of a new flow or of one of its own, and expects it in `buffer`.
     */
    if (existing == NULL || !Py_IS_TYPE(existing, &Native_Type)) {
        Writer buffer = writer_of(
            (Buffer){PyByteArray_AS_STRING(udp->buffer), PyByteArray_GET_SIZE(udp->buffer)});
        append(&buffer, datagram);
    }
    if (existing != NULL && !Py_IS_TYPE(existing, &Native_Type))
        return sync_reactor(self) < 0 ? -1
                                      : discard_result(call_method((PyObject *)udp, "pass_on", "On",
                                                                   address_pair, datagram.size));

    Flow *flow =
        existing != NULL ? (Flow *)existing : begin_flow(self, udp, address_pair, datagram.size);
    if (flow == NULL)
        return PyErr_Occurred() ? -1 : 0;
    __builtin_prefetch(&flow->received);
    __builtin_prefetch(flow->transparent.address_pair);
    Py_INCREF(flow);
    /* An existing flow moves to the end of the LRU order; a new one needs its socket. */
    int result = existing != NULL
                     ? discard_result(PyObject_CallOneArg(udp->move_to_end, flow->address_pair))
                     : connect_flow(self, udp, flow);
    if (result < 0 || forward_datagram(self, flow, datagram) < 0) {
        udp->unsent++;
        result = report_failure((PyObject *)flow);
    }
    Py_DECREF(flow);
    return result;
}

/* Returns the key of a received datagram's flow: the client's socket address, followed by the
 * pktinfo with which replies get the right source address. Python's version is `pack_address_pair`.
 */
static PyObject *
address_pair_of_datagram(const struct msghdr *message)
{
    char packed[sizeof(PeerAddress) + sizeof(struct in6_pktinfo)];
    Writer address_pair = ARRAY_WRITER(packed);
    append(&address_pair, (Span){message->msg_name, message->msg_namelen});
    const struct cmsghdr *info = CMSG_FIRSTHDR(message);
    if (info != NULL && info->cmsg_level == IPPROTO_IPV6 && info->cmsg_type == IPV6_PKTINFO)
        append(&address_pair, (Span){(const char *)CMSG_DATA(info), sizeof(struct in6_pktinfo)});
    else if (info != NULL && info->cmsg_level == IPPROTO_IP && info->cmsg_type == IP_PKTINFO) {
        /* Keep only the local address, without the interface and the header's destination. */
        struct in_pktinfo received_info;
        memcpy(&received_info, CMSG_DATA(info), sizeof(received_info));
        struct in_pktinfo reply_info = {.ipi_spec_dst = received_info.ipi_spec_dst};
        append(&address_pair, (Span){(const char *)&reply_info, sizeof(reply_info)});
    }
    if (address_pair.has_overflowed) {
        raise_overflow("the addresses of a datagram");
        return NULL;
    }
    return PyBytes_FromStringAndSize(packed, written(&address_pair).size);
}

/* Tells Python if the kernel has dropped more datagrams at the listening socket. */
static int
report_kernel_drops(FastPath *self, UdpPlan *udp)
{
    uint32_t drops = dropped_by_kernel((int)udp->fd);
    if (drops == udp->kernel_drops)
        return 0;
    udp->kernel_drops = drops;
    return call_python(self, (PyObject *)udp, "count_unread", NULL);
}

/* Reads up to `DATAGRAMS_PER_READ` datagrams, and forwards them. Returns their number, or -1 with
 * an exception set.
 */
static int
read_datagrams(FastPath *self, UdpPlan *udp)
{
    size_t datagram_bytes_max = PyByteArray_GET_SIZE(udp->buffer);
    if (self->datagrams == NULL)
        self->datagrams = PyMem_Malloc(DATAGRAMS_PER_READ * datagram_bytes_max);
    if (self->datagrams == NULL) {
        PyErr_NoMemory();
        return -1;
    }

    PeerAddress sources[DATAGRAMS_PER_READ];
    _Alignas(PacketInfo) char infos[DATAGRAMS_PER_READ][sizeof(PacketInfo)];
    struct iovec buffers[DATAGRAMS_PER_READ];
    struct mmsghdr messages[DATAGRAMS_PER_READ];
    for (size_t i = 0; i < DATAGRAMS_PER_READ; i++) {
        buffers[i] = (struct iovec){self->datagrams + i * datagram_bytes_max, datagram_bytes_max};
        messages[i].msg_hdr = (struct msghdr){.msg_name = &sources[i],
                                              .msg_namelen = sizeof(sources[i]),
                                              .msg_iov = &buffers[i],
                                              .msg_iovlen = 1,
                                              .msg_control = infos[i],
                                              .msg_controllen = sizeof(infos[i])};
    }
    int count = recvmmsg((int)udp->fd, messages, DATAGRAMS_PER_READ, 0, NULL);
    if (count < 0)
        return 0; /* An error belongs to an earlier reply; epoll reports any datagrams again. */

    for (int i = 0; i < count; i++) {
        PyObject *address_pair = address_pair_of_datagram(&messages[i].msg_hdr);
        Span datagram = {buffers[i].iov_base, messages[i].msg_len};
        int failed = !address_pair || dispatch_datagram(self, udp, address_pair, datagram) < 0;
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
    long total_count = 0;
    int count;
    do {
        count = read_datagrams(self, udp);
        if (count < 0)
            return -1;
        total_count += count;
    } while (count == DATAGRAMS_PER_READ && total_count < DATAGRAMS_PER_EVENT_MAX);
    /* The kernel rarely drops datagrams from a short queue, and `UdpListener.sum_up` checks too. */
    if (total_count >= DATAGRAMS_PER_EVENT_MAX && report_kernel_drops(self, udp) < 0)
        return -1;
    /* A busy listener that has never replied may now pause briefly, which saves wake-ups. */
    return coalesce_reads(self, udp, total_count, receive_datagrams) < 0 ? -1 : 1;
}
