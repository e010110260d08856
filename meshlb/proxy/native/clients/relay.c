/* Relays the bytes of a tunnel, such as a TCP connection or a WebSocket, without Python objects.
 *
 * `side` is CLIENT_END or BACKEND_END, and `!side` the opposite one. A tunnel has no status code,
 * so it collects bits such as BACKEND_SENT, from which Python judges whether it was served or has
 * failed. Its `plan` has the settings and counters that it shares with similar tunnels. Its
 * `origin` (what the access rules know of the client) and `tally` (earlier figures for the access
 * log) are only kept for Python.
 *
 * Unless they say otherwise, functions that return an int return 0, or -1 with an exception set.
 */
#include "relay.h"

#include "../backend/connections.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

/* The two sockets ------------------------------------------------------------------------------ */

/* Returns the TLS record layer of `end`, or NULL without TLS. */
static TlsRecords *
records_at(const RelayEnd *end)
{
    return end->channel == NULL ? NULL : (TlsRecords *)GET(channel, records, end->channel);
}

int
attach_socket(RelayEnd *end, PyObject *sock)
{
    int has_tls = (PyObject *)Py_TYPE(sock) == channel_class &&
                  Py_IS_TYPE(GET(channel, records, sock), &TlsRecords_Type);
    end->channel = has_tls ? Py_NewRef(sock) : NULL;
    end->fd = has_tls ? records_at(end)->fd : (int)PyLong_AsLong(sock);
    return PyErr_Occurred() ? -1 : 0;
}

PyObject *
detach_socket(RelayEnd *end)
{
    PyObject *sock = end->channel != NULL ? end->channel : PyLong_FromLong(end->fd);
    end->channel = NULL;
    end->fd = -1;
    return sock;
}

int
close_end(FastPath *self, RelayEnd *end, int with_reset)
{
    int fd = end->fd;
    if (fd < 0)
        return 0;
    if (unwatch(self, fd) < 0)
        return -1;
    end->fd = -1;
    if (with_reset) /* A linger time of zero makes `close` send a reset. */
        setsockopt(fd, SOL_SOCKET, SO_LINGER, &(struct linger){1, 0}, sizeof(struct linger));
    if (end->channel != NULL)
        return discard_result(call_method(end->channel, "close", NULL));
    close(fd);
    return 0;
}

/* Enables TCP keepalive at the backend's socket, like `keep_alive` in `net/sockets/tcp.py`. This is
 * put off until the first check of the time-outs or a hand-off, because most connections end long
 * before a probe, and so save these system calls.
 */
static void
enable_backend_keepalive(Relay *relay)
{
    int fd = relay->ends[BACKEND_END].fd;
    if (!relay->needs_keepalive)
        return;
    relay->needs_keepalive = 0;
    setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &(int){1}, sizeof(int));
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPIDLE, &KEEPALIVE_IDLE_S, sizeof(int));
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPINTVL, &KEEPALIVE_EVERY_S, sizeof(int));
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPCNT, &KEEPALIVE_PROBES, sizeof(int));
}

/* Counting ------------------------------------------------------------------------------------- */

/* Adds `change`, 1 or -1, to the numbers of open tunnels of the listener and of the process. */
static void
count_open(TunnelPlan *plan, int change)
{
    AS(ListenerClients, plan->listener)->tunnels_open += change;
    AS(OwnedTunnels, plan->owner)->count += change;
    AS(OwnedTunnels, plan->owner)->websockets += change * plan->is_websocket;
}

/* Counts the tunnel's outcome bits in its plan, which has the number of tunnels for each
 * combination of bits. This happens once: at the first check of its time-outs, or else at its end.
 */
static int
count_tunnel_outcome(FastPath *self, Relay *relay)
{
    if (relay->is_outcome_counted)
        return 0;
    relay->is_outcome_counted = 1;
    int is_brief = self->now_s - relay->native.began_at - relay->wait_s < GAVE_UP_AFTER_S;
    PyObject *bits = PyLong_FromLong(relay->outcome_bits | is_brief * WAS_BRIEF);
    if (bits == NULL)
        return -1;
    PyObject *old_count = PyDict_GetItem(relay->plan->event_flag_counts, bits);
    PyObject *new_count = PyLong_FromLong(old_count == NULL ? 1 : PyLong_AsLong(old_count) + 1);
    int result =
        new_count == NULL ? -1 : PyDict_SetItem(relay->plan->event_flag_counts, bits, new_count);
    Py_DECREF(bits);
    Py_XDECREF(new_count);
    return result;
}

/* Records a WebSocket Close frame, if the `size` bytes at `frame` are exactly that frame, and it is
 * the tunnel's first one. Python's version is `close_frame_flags`.
 */
static void
note_close_frame(Relay *relay, int side, const uint8_t *frame, ssize_t size)
{
    /* The second byte is the payload's length. A client's frame also has a four-byte mask, and sets
     * the top bit of that byte.
     */
    if (!relay->plan->is_websocket || relay->outcome_bits & CLOSING || size < 2 ||
        frame[1] != (side == BACKEND_END ? size - 2 : size - 6 + 0x80))
        return;
    relay->outcome_bits |= side == BACKEND_END ? BACKEND_SENT_CLOSE : CLIENT_SENT_CLOSE;
    int close_code = side == BACKEND_END && size >= 4 ? frame[2] << 8 | frame[3] : 0;
    /* With these codes an application asks for a login, which does not count as a dropped
     * WebSocket. DROP_DECIDED keeps `count_if_dropped` from counting it.
     */
    if (close_code == POLICY_VIOLATION || close_code >= APPLICATION_CODE_MIN)
        relay->outcome_bits |= DROP_DECIDED;
}

/* Counts a WebSocket as dropped if the backend has initiated its end. Call this at a FIN or a reset
 * from `side`. Python's version is `is_dropped_by_backend`.
 */
static void
count_if_dropped(Relay *relay, int side)
{
    if (!relay->plan->is_websocket || relay->outcome_bits & DROP_DECIDED)
        return;
    /* The client has initiated the end if the backend has sent bytes after its Close frame. A Close
     * frame that gets no reply was itself a reply. */
    int client_began_close =
        relay->outcome_bits & CLIENT_SENT_CLOSE && !(relay->outcome_bits & CLIENT_SENT_LAST);
    relay->plan->dropped +=
        relay->outcome_bits & BACKEND_SENT_CLOSE || (side == BACKEND_END && !client_began_close);
    relay->outcome_bits |= DROP_DECIDED;
}

/* Returns a tuple with the fields of a `TunnelHistory`, or NULL with an exception set. */
static PyObject *
history_of(const Relay *relay)
{
    return Py_BuildValue("OOOddLLi", relay->key, relay->origin, relay->tally,
                         relay->native.began_at, (double)relay->wait_s,
                         relay->ends[CLIENT_END].read_bytes, relay->ends[BACKEND_END].read_bytes,
                         relay->outcome_bits);
}

/* Queues the tunnel's access-log line. Python formats many lines at once, which is cheaper. */
static int
log_later(FastPath *self, Relay *relay)
{
    PyObject *owner = relay->plan->owner, *unlogged = AS(OwnedTunnels, owner)->unlogged;
    PyObject *entry = Py_BuildValue("ONO", relay->plan, history_of(relay), self->now);
    int result = entry == NULL ? -1 : PyList_Append(unlogged, entry);
    Py_XDECREF(entry);
    int is_full = PyList_GET_SIZE(unlogged) >= UNLOGGED_MAX;
    return !result && is_full ? call_python(self, owner, "write_lines", NULL) : result;
}

/* Ending a tunnel ------------------------------------------------------------------------------ */

/* Removes the tunnel from the `RoomRegister`, if it is there. A room is a session that many clients
 * share, such as a document.
 */
static int
leave_room(FastPath *self, Relay *relay)
{
    PyObject *in_rooms = AS(OwnedTunnels, relay->plan->owner)->in_rooms;
    int is_registered =
        PyDict_GET_SIZE(in_rooms) ? PyDict_Contains(in_rooms, (PyObject *)relay) : 0;
    return is_registered > 0
               ? call_python(self, (PyObject *)relay->plan, "leave_room", (PyObject *)relay)
               : is_registered;
}

/* Closes both sockets, with a reset if `with_reset` is set, and counts and logs the tunnel. */
static int
end_relay(FastPath *self, Relay *relay, int with_reset)
{
    release_native(&relay->native);
    count_open(relay->plan, -1);
    if (close_end(self, &relay->ends[CLIENT_END], with_reset) < 0 ||
        close_end(self, &relay->ends[BACKEND_END], with_reset) < 0 || leave_room(self, relay) < 0 ||
        count_tunnel_outcome(self, relay) < 0)
        return end_backend_use_after_error(self, relay->plan->backend);
    if (end_backend_use(self, relay->plan->backend, 0) < 0)
        return -1;
    return relay->plan->is_logged ? log_later(self, relay) : 0;
}

static int
abort_relay(FastPath *self, Native *client)
{
    return end_relay(self, (Relay *)client, 1);
}

/* Hands the tunnel off to Python's `TunnelPlan.adopt`. `pending` is the part of the last read at
 * `side` that Python still has to handle: unsent bytes, b"" for a FIN, an OSError, or None. This
 * steals the reference to it.
 */
static int
hand_off_relay(FastPath *self, Relay *relay, int side, PyObject *pending)
{
    RelayEnd *client_end = &relay->ends[CLIENT_END], *backend_end = &relay->ends[BACKEND_END];
    int fds[] = {client_end->fd, backend_end->fd};
    if (pending == NULL || sync_reactor(self) < 0 || leave_room(self, relay) < 0) {
        Py_XDECREF(pending);
        return -1;
    }
    enable_backend_keepalive(relay);
    release_native(&relay->native);
    count_open(relay->plan, -1);
    relay->native.python_object = call_method(
        (PyObject *)relay->plan, "adopt", "N(NO)(NO)ddOiN", history_of(relay),
        detach_socket(client_end), boolean(client_end->has_sent_fin), detach_socket(backend_end),
        boolean(backend_end->has_sent_fin), relay->progress_at, relay->renew_at,
        boolean(relay->is_outcome_counted), side, pending);
    if (relay->native.python_object != NULL)
        return 0;
    /* Python has failed to take over, so make sure that no event reaches this struct any more. */
    unwatch(self, fds[CLIENT_END]);
    unwatch(self, fds[BACKEND_END]);
    return -1;
}

static int
relay_to_python(FastPath *self, Native *client)
{
    return hand_off_relay(self, (Relay *)client, CLIENT_END, Py_NewRef(Py_None));
}

void
clear_relay(Native *client)
{
    Relay *relay = (Relay *)client;
    Py_CLEAR(relay->plan);
    Py_CLEAR(relay->key);
    Py_CLEAR(relay->origin);
    Py_CLEAR(relay->tally);
    Py_CLEAR(relay->attempt);
    Py_CLEAR(relay->ends[CLIENT_END].channel);
    Py_CLEAR(relay->ends[BACKEND_END].channel);
}

/* Forwarding ----------------------------------------------------------------------------------- */

int
forward_bytes(FastPath *self, Relay *relay, int side, Span bytes)
{
    const RelayEnd *to = &relay->ends[!side];
    ssize_t sent = to->channel != NULL ? send_encrypted(records_at(to), bytes.at, bytes.size)
                                       : send(to->fd, bytes.at, bytes.size, MSG_NOSIGNAL);
    if (sent == (ssize_t)bytes.size)
        return 0;
    /* C has no buffer for a slow receiver, and handles no error; Python does both. */
    Span unsent = sent > 0 ? without_first(bytes, sent) : bytes;
    return hand_off_relay(self, relay, side, PyBytes_FromStringAndSize(unsent.at, unsent.size));
}

/* Forwards a FIN from `side`, and ends the tunnel if the opposite side has already sent one. */
static int
forward_fin(FastPath *self, Relay *relay, int side)
{
    RelayEnd *from = &relay->ends[side], *to = &relay->ends[!side];
    count_if_dropped(relay, side);
    /* If a TLS stream has ended without close_notify, end the other TLS stream in the same way. */
    if (from->channel && to->channel && records_at(from)->was_cut && !relay->plan->is_websocket &&
        call_python(self, to->channel, "omit_close_notify", NULL) < 0)
        return -1;
    if (to->channel != NULL &&
        discard_result(call_method(to->channel, "shutdown", "i", SHUT_WR)) < 0) {
        PyErr_Clear(); /* Python tries again, and handles the error. */
        return hand_off_relay(self, relay, side, Py_NewRef(self->empty_bytes));
    }
    if (to->has_sent_fin)
        return end_relay(self, relay, 0);
    if (to->channel == NULL)
        shutdown(to->fd, SHUT_WR);
    from->has_sent_fin = 1;
    relay->outcome_bits |= side == CLIENT_END ? CLIENT_ENDED : BACKEND_ENDED;
    return watch_native(self, &relay->native, from->fd, 0); /* Watch only for errors. */
}

/* Forwards a failed read at `side`, whose error is in `errno`, as a reset. */
static int
forward_reset(FastPath *self, Relay *relay, int side)
{
    int unacked_bytes, error = errno;
    count_if_dropped(relay, side);
    /* A reset would discard the bytes that the opposite side has not acknowledged yet, so Python
     * takes over, and waits for those. It also handles a tunnel that is already half closed.
     */
    if (relay->ends[!side].has_sent_fin ||
        ioctl(relay->ends[!side].fd, TIOCOUTQ, &unacked_bytes) < 0 || unacked_bytes) {
        errno = error;
        return hand_off_relay(self, relay, side, make_read_error(records_at(&relay->ends[side])));
    }
    relay->outcome_bits |=
        side == CLIENT_END ? CLIENT_ENDED | CLIENT_RESET : BACKEND_ENDED | BACKEND_RESET;
    return end_relay(self, relay, 1);
}

/* Reads once from the side whose socket is `fd`, and forwards the bytes, the FIN or the error. */
static int
on_relay_event(FastPath *self, Native *client, int fd, uint32_t Py_UNUSED(mask))
{
    Relay *relay = (Relay *)client;
    int side = fd == relay->ends[BACKEND_END].fd;
    RelayEnd *from = &relay->ends[side];
    /* After its FIN, a side has events only if it is broken, which the next write to it will show.
     */
    if (from->has_sent_fin)
        return unwatch(self, fd);
    ssize_t size = from->channel != NULL ? receive_decrypted(records_at(from), self->in, READ_BYTES)
                                         : recv(fd, self->in, READ_BYTES, 0);
    if (size < 0)
        return would_block(size) ? 0 : forward_reset(self, relay, side);
    if (size == 0)
        return forward_fin(self, relay, side);

    /* Update the idle time, the outcome bits and the counters. */
    TunnelPlan *plan = relay->plan;
    relay->progress_at = self->now_s;
    relay->outcome_bits &= ~CLIENT_SENT_LAST;
    relay->outcome_bits |= side == CLIENT_END ? CLIENT_SENT | CLIENT_SENT_LAST : BACKEND_SENT;
    *(side == CLIENT_END ? &plan->up_bytes : &plan->down_bytes) += size;
    if (!from->read_bytes && side == BACKEND_END && is_tls_hello((Span){self->in, size}))
        relay->outcome_bits |= CARRIES_TLS;
    from->read_bytes += size;
    if (side == BACKEND_END && relay->is_outcome_counted) {
        /* Count each second in which the backend sends anything. */
        uint8_t second = (uint8_t)(long long)self->now_s;
        plan->active_s += second != relay->last_active_second;
        relay->last_active_second = second;
    }
    if ((uint8_t)self->in[0] == CLOSE_FRAME)
        note_close_frame(relay, side, (const uint8_t *)self->in, size);

    if (forward_bytes(self, relay, side, (Span){self->in, size}) < 0)
        return -1;

    /* Python takes over a bulk transfer without TLS, so that the kernel can splice it. */
    int is_bulk = size >= BULKY_BYTES_MIN && from->read_bytes >= SPLICED_FROM_BYTES;
    /* Without a `client_set`, `forward_bytes` has handed the tunnel off already. */
    if (!is_bulk || !client->client_set || from->channel || relay->ends[!side].channel)
        return 0;
    return relay_to_python(self, client);
}

/* Time-outs ------------------------------------------------------------------------------------ */

/* Returns whether the tunnel has to renew its session's pin (stick-table entry). For a room, a
 * session that many clients share, the node does that once for all of its tunnels.
 */
static int
renews_pin(const Relay *relay)
{
    return relay->key != Py_None && !relay->plan->is_shared;
}

static double
next_check_of(const Relay *relay)
{
    double idle_deadline = relay->progress_at + relay->plan->idle_s;
    return renews_pin(relay) ? Py_MIN(idle_deadline, relay->renew_at) : idle_deadline;
}

/* Hands an idle tunnel off to Python, or else renews its pin if that is due. */
static int
on_relay_deadline(FastPath *self, Native *client, double now)
{
    Relay *relay = (Relay *)client;
    if (count_tunnel_outcome(self, relay) < 0)
        return -1;
    if (now >= relay->progress_at + relay->plan->idle_s)
        return relay_to_python(self, client);
    enable_backend_keepalive(relay);
    int is_renewal_due = renews_pin(relay) && now >= relay->renew_at;
    if (is_renewal_due)
        relay->renew_at = now + relay->plan->renew_every_s;
    if (set_native_deadline(client, next_check_of(relay)) < 0)
        return -1;
    return is_renewal_due ? call_python(self, (PyObject *)relay->plan, "renew", relay->key) : 0;
}

const NativeKind RELAY = {.size_bytes = sizeof(Relay),
                          .on_event = on_relay_event,
                          .on_deadline = on_relay_deadline,
                          .to_python = relay_to_python,
                          .abort = abort_relay,
                          .clear = clear_relay};

/* Starting a tunnel ---------------------------------------------------------------------------- */

Relay *
make_relay(PyObject *client_set, const NativeKind *kind, PyObject *plan, PyObject *key,
           PyObject *origin, PyObject *tally)
{
    assert(Py_IS_TYPE(client_set, &NativeClients_Type));
    Relay *relay = (Relay *)new_native((NativeClients *)client_set, kind, Py_HUGE_VAL);
    if (relay == NULL)
        return NULL;
    relay->plan = AS(TunnelPlan, Py_NewRef(plan));
    relay->key = Py_NewRef(key);
    relay->origin = Py_NewRef(origin);
    relay->tally = Py_NewRef(tally);
    relay->ends[CLIENT_END].fd = relay->ends[BACKEND_END].fd = -1;
    return relay;
}

int
start_relay(FastPath *self, Relay *relay)
{
    TunnelPlan *plan = relay->plan;
    relay->native.kind = &RELAY;
    count_open(plan, 1);
    relay->wait_s = (float)(self->now_s - relay->native.began_at);
    relay->progress_at = self->now_s;
    relay->renew_at = self->now_s + Py_MIN(plan->renew_every_s, RENEWAL_INTERVAL_S_MAX);

    /* The first check counts the outcome of a tunnel that is still open, so it must come soon. */
    double due_at = Py_MIN(next_check_of(relay), self->now_s + STILL_WAITING_AFTER_S);
    if (move_native(&relay->native, (NativeClients *)plan->tunnels, due_at) < 0 ||
        PyDict_SetItem(AS(OwnedTunnels, plan->owner)->plans, (PyObject *)plan, Py_None) < 0 ||
        (plan->is_shared &&
         call_python(self, (PyObject *)plan, "join_room", (PyObject *)relay) < 0))
        return -1;
    /* If the backend has been failing, tell Python that it has accepted a connection again. */
    return INTEGER(backend, failures, plan->backend)
               ? call_python(self, (PyObject *)plan, "reached", NULL)
               : 0;
}

/* Takes over a tunnel whose two connections Python has set up. */
PyObject *
FastPath_relay(FastPath *self, PyObject *args)
{
    PyObject *plan, *socks[2], *key, *origin, *tally;
    uint8_t outcome_bits;
    if (!PyArg_ParseTuple(args, "O!OOOOOb", TunnelPlan_class, &plan, &socks[CLIENT_END],
                          &socks[BACKEND_END], &key, &origin, &tally, &outcome_bits) ||
        copy_reactor_time(self) < 0)
        return NULL;
    Relay *relay = make_relay(AS(TunnelPlan, plan)->tunnels, &RELAY, plan, key, origin, tally);
    if (relay == NULL)
        return NULL;
    Py_INCREF(relay);
    relay->outcome_bits = outcome_bits;
    /* Python has given up both sockets. Take them first, so that an abort closes them. */
    int failed = attach_socket(&relay->ends[CLIENT_END], socks[CLIENT_END]) < 0 ||
                 attach_socket(&relay->ends[BACKEND_END], socks[BACKEND_END]) < 0 ||
                 start_relay(self, relay) < 0 ||
                 set_event_handler(self, &relay->native, relay->ends[CLIENT_END].fd) < 0 ||
                 set_event_handler(self, &relay->native, relay->ends[BACKEND_END].fd) < 0;
    failed = failed && report_failure((PyObject *)relay) < 0;
    Py_DECREF(relay);
    return failed ? NULL : Py_NewRef(Py_None);
}

/* Returns whether `tunnel` is a started relay that C still serves. */
static int
is_open_relay(PyObject *tunnel)
{
    const Native *client = (Native *)tunnel;
    return Py_IS_TYPE(tunnel, &Native_Type) && client->kind == &RELAY && client->client_set;
}

PyObject *
FastPath_client_fd_of(FastPath *Py_UNUSED(self), PyObject *tunnel)
{
    return PyLong_FromLong(is_open_relay(tunnel) ? ((Relay *)tunnel)->ends[CLIENT_END].fd : -1);
}

PyObject *
FastPath_origin_of(FastPath *Py_UNUSED(self), PyObject *tunnel)
{
    return Py_NewRef(is_open_relay(tunnel) ? ((Relay *)tunnel)->origin : Py_None);
}

PyObject *
FastPath_key_of(FastPath *Py_UNUSED(self), PyObject *tunnel)
{
    return Py_NewRef(is_open_relay(tunnel) ? ((Relay *)tunnel)->key : Py_None);
}
