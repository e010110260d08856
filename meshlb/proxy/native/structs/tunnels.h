/* The settings and counters of the tunnels that C carries, such as WebSockets and TCP connections.
 *
 * Each `F(type, name)` is also an attribute of the Python class with the struct's name, which
 * documents it; see `struct.h`.
 */

#pragma once

#include "struct.h"

/* All such tunnels in this process. */
#define OwnedTunnels_FIELDS(F) \
    F(int, count) \
    F(int, websockets) \
    F(dict, plans) \
    F(dict, in_rooms) /* The backends of rooms: sessions that many clients share. */ \
    F(list, unlogged) /* The ended tunnels that have no access-log line yet. */
STRUCT(OwnedTunnels);

/* A group of tunnels with the same backend and settings. The last four fields are set if C also
 * connects to the backend. */
#define TunnelPlan_FIELDS(F) \
    F(object, owner) /* The `OwnedTunnels` of this process. */ \
    F(object, listener) \
    F(object, backend) \
    F(object, tunnels) \
    F(float, idle_s) \
    F(float, renew_every_s) /* How often a tunnel renews its session in the stick table. */ \
    F(bool, is_websocket) \
    F(bool, is_logged) \
    F(bool, is_shared) /* All of the tunnels belong to rooms. */ \
    F(int, up_bytes) \
    F(int, down_bytes) \
    F(int, connects) \
    F(int, active_s) /* The seconds in which the backend has sent bytes. */ \
    F(int, dropped) /* The WebSockets that the backend has closed on its own. */ \
    F(dict, event_flag_counts) /* Counts of tunnels, by their `tunnel.outcome_flags`. */ \
    F(bytes, address) \
    F(float, connect_s) \
    F(float, short_of_ports_until) /* Local ports have run out; until then, Python connects. */ \
    F(object, take_back) /* The Python function that gets the client if C cannot connect. */
STRUCT(TunnelPlan);

/* How C finds the `TunnelPlan` for a client of a TCP listener. */
#define TcpPlan_FIELDS(F) \
    F(object, context) \
    F(dict, pinned_plans) /* The plans for cached sessions, by backend. */ \
    F(object, choose) /* The Python function that decides for any other client. */
STRUCT(TcpPlan);

/* What C needs in order to connect for a client that began in Python. */
#define ConnectAttempt_FIELDS(F) \
    F(bytes, for_backend) /* A PROXY header, and what the client has sent so far. */ \
    F(bool, has_client_bytes)
STRUCT(ConnectAttempt);
