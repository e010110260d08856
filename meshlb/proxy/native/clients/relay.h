/* `Relay`, a tunnel that C serves without Python objects, such as a TCP connection or a WebSocket.
 * It copies bytes in both directions, and forwards FINs and resets; see `tunnel/native_tunnels.py`.
 *
 * Python takes the tunnel over when a receiver is too slow, at the idle time-out, and when splicing
 * would be cheaper than copying.
 *
 * Functions that return an int return 0, or -1 with an exception set.
 */

#pragma once

#include "../tls.h"
#include "clients.h"

/* The two sides of a tunnel, as indexes of `Relay.ends`; `!side` is the opposite side. */
enum { CLIENT_END, BACKEND_END };

/* The socket at one side of a tunnel. */
typedef struct {
    PyObject *channel; /* The `TlsChannel`, which owns `fd`; NULL without TLS. */
    long long read_bytes;
    int fd;
    char has_sent_fin; /* This side has sent a FIN, which has been forwarded. */
} RelayEnd;

typedef struct {
    Native native;
    TunnelPlan *plan; /* The settings and counters that it shares with similar tunnels. */
    /* C only keeps these three for Python; each may be None. See `TunnelHistory`. */
    PyObject *key;     /* The session key. */
    PyObject *origin;  /* What the access rules know of the client. */
    PyObject *tally;   /* The figures for the access log from before C took over. */
    PyObject *attempt; /* While `tcp.c` connects: the routing decision, or a `ConnectAttempt`. */
    RelayEnd ends[2];
    double progress_at; /* When bytes last arrived. */
    double renew_at;    /* When its session is next renewed in the stick table. */
    float wait_s;       /* The time from `began_at` to the start of the tunnel. */
    /* Which sides have sent or closed; the event flags of `tunnel/outcome_flags.py`. */
    uint16_t outcome_bits;
    /* The latest second that `plan->active_s` has counted, modulo 256. */
    uint8_t last_active_second;
    /* It has been counted for the statistics of served and failed tunnels. */
    uint8_t is_outcome_counted : 1;
    /* TCP keepalive is not yet enabled at the backend's socket. */
    uint8_t needs_keepalive : 1;
} Relay;

extern const NativeKind RELAY;

/* Returns a new relay without sockets, as a borrowed reference from the set of clients
 * `client_set`; or NULL with an exception set.
 */
Relay *make_relay(PyObject *client_set, const NativeKind *kind, PyObject *plan, PyObject *key,
                  PyObject *origin, PyObject *tally);

/* Starts the tunnel. The caller counts it as a user of the backend, fills in `ends`, and has both
 * sockets watched for EPOLLIN, with `relay` as their handler.
 */
int start_relay(FastPath *self, Relay *relay);

/* Sends `bytes` from `side` to the opposite side. Python takes over if not all are accepted. */
int forward_bytes(FastPath *self, Relay *relay, int side, Span bytes);

/* Gives `end` a socket from Python: a descriptor, or a `TlsChannel` whose records C handles. */
int attach_socket(RelayEnd *end, PyObject *sock);

/* Removes the socket from `end`, and returns it for Python, as a descriptor or a `TlsChannel`; or
 * NULL with an exception set.
 */
PyObject *detach_socket(RelayEnd *end);

/* Closes the socket of `end`, if it has one; with a TCP reset if `with_reset` is set. */
int close_end(FastPath *self, RelayEnd *end, int with_reset);

/* Releases the Python objects of a relay that is being freed. */
void clear_relay(Native *client);

/* Methods of `FastPath`. The first three return the client's descriptor, the origin and the session
 * key of a relay. The last takes over a tunnel whose two connections Python has set up. See
 * `net/reactor.py`.
 */
PyObject *FastPath_client_fd_of(FastPath *self, PyObject *tunnel);
PyObject *FastPath_origin_of(FastPath *self, PyObject *tunnel);
PyObject *FastPath_key_of(FastPath *self, PyObject *tunnel);
PyObject *FastPath_relay(FastPath *self, PyObject *args);
