/* A tunnel that the C code owns: it copies bytes and passes ends on; see
 * `tunnel/native_tunnels.py`.
 *
 * Python gets the tunnel at a backlog or the idle time-out, and when splicing would cost less.
 */

#pragma once

#include "../tls.h"
#include "clients.h"

enum { CLIENT_END, BACKEND_END };

typedef struct {
    PyObject *channel; /* The `TlsChannel`, which has `records` and owns `fd`; NULL without TLS. */
    long long read_bytes;
    int fd;
    char has_ended; /* Its FIN has been passed on. */
} RelayEnd;

typedef struct {
    Native native;
    TunnelPlan *plan;
    PyObject *key, *origin, *tally; /* See `TunnelPlan.adopt`; each may be None. */
    PyObject *attempt;              /* Only while `tcp.c` connects to the backend. */
    RelayEnd ends[2];
    double progress_at, renew_at;
    float wait_s;          /* The time from `began_at` to the start of the tunnel. */
    uint16_t seen;         /* The evidence for its outcome; see `tunnel/opening.py`. */
    uint8_t active_second; /* The latest second that `active_s` has, modulo 256. */
    uint8_t is_judged : 1, lacks_keep_alive : 1;
} Relay;

extern const NativeKind RELAY;

/* Returns a struct without sockets, which counts as one of `among`; NULL with an exception. */
Relay *make_relay(PyObject *among, const NativeKind *kind, PyObject *plan, PyObject *key,
                  PyObject *origin, PyObject *tally);

/* Begins the tunnel. The caller has filled in `ends`, has entered the backend, and has both sockets
 * watched for EPOLLIN, with `relay` as their handler. */
int start_relay(FastPath *self, Relay *relay);

/* Sends `bytes` from the end `side` to the other one; Python gets the tunnel if some are left. */
int pass_on(FastPath *self, Relay *relay, int side, Span bytes);

/* Gives `end` a socket from Python: a descriptor, or a `TlsChannel` that has `records`. */
int take_socket(RelayEnd *end, PyObject *sock);

/* Returns the socket of `end`, which no longer has it, in that form; NULL with an exception. */
PyObject *give_socket(RelayEnd *end);

/* Closes the socket of `end`, if it has one. */
int close_end(FastPath *self, RelayEnd *end, int resets);

void clear_relay(Native *client);

/* Methods of `FastPath`; see `net/reactor.py`. */
PyObject *FastPath_client_fd_of(FastPath *self, PyObject *tunnel);
PyObject *FastPath_key_of(FastPath *self, PyObject *tunnel);
PyObject *FastPath_relay(FastPath *self, PyObject *args);
