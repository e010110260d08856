/* The state of a listener: its cached routing decisions, its clients and its counters.
 *
 * Each `F(type, name)` is also an attribute of the Python class with the struct's name, which
 * documents it; see `struct.h`.
 */

#pragma once

#include "struct.h"

/* The decisions that Python has cached for C, and what else C needs to route a request. */
#define Decisions_FIELDS(F) \
    F(dict, sessions) /* The decisions on the backends of sessions. */ \
    F(dict, callback_results) /* All other decisions, with their expiry times. */ \
    F(memoryview, change_counters) /* They show that a stick-table entry has changed. */ \
    F(memoryview, counts) /* How requests got their backend, or why they went to Python. */ \
    F(object, sole_route) /* The route that takes all requests, or None. */ \
    F(object, not_found_route) /* The route of the requests that match no other. */ \
    F(dict, hosts) /* The routes to search for each Host field. */ \
    F(bool, restricts_access) /* Some routes refuse requests, or require a login. */ \
    F(object, cookie_names) /* The names of this proxy's cookies, for all hosts or by host. */ \
    F(object, admitted_addresses) /* With address rules, the verdict on each address. */ \
    F(bool, has_address_rules) /* The listener refuses clients by their address. */ \
    F(bool, has_trusted_proxies) /* Some clients are trusted proxies. */ \
    F(bool, keeps_only_plain_names) /* Python drops fields such as `X_User`. */ \
    F(int, head_bytes_max)
STRUCT(Decisions);

/* The holder of the current `Decisions`, which are replaced to invalidate them. */
#define DecisionCache_FIELDS(F) \
    F(object, decisions) \
    F(bool, allows_fast_path) /* C may carry requests; false at a forward proxy. */
STRUCT(DecisionCache);

/* The clients of the listener. */
#define ListenerClients_FIELDS(F) \
    F(object, native) /* The clients that exist only as C structs. */ \
    F(object, opening_plan) /* How C begins a new connection; None if Python does. */ \
    F(int, accept_credit) /* How many clients C may accept without asking Python. */ \
    F(int, last_fd) /* From this descriptor on, Python gets new sockets. */ \
    F(int, accepted) \
    F(int, tunnels_open) \
    F(bool, draining) \
    F(bool, parking) /* Connections read no further request, so as to move to another process. */
STRUCT(ListenerClients);

/* The listening socket. */
#define Acceptor_FIELDS(F) \
    F(object, _clients) \
    F(int, _ready_in_batch) /* The latest epoll batch in which it was ready. */
STRUCT(Acceptor);

/* The request counters and the access log, with the status and duration that get a request logged.
 */
#define RequestRecorder_FIELDS(F) \
    F(object, requests) \
    F(object, access_log) \
    F(int, logs_from_status) \
    F(float, logs_slower_than_s)
STRUCT(RequestRecorder);

/* The request counters: a `PendingCounts` for each backend. */
#define RequestCounts_FIELDS(F) \
    F(dict, pending)
STRUCT(RequestCounts);

/* The recent requests of one backend, which have not been added to its counters yet. */
#define PendingCounts_FIELDS(F) \
    F(dict, simple) /* A latency histogram of the most common kind of request. */ \
    F(float, simple_s) \
    F(int, simple_bytes) \
    F(list, finished) /* The other requests, one by one. */ \
    F(dict, served) /* The numbers of served requests, by route. */ \
    F(dict, errors) /* The numbers of error responses, by route and status. */ \
    F(list, served_candidates) /* A few served requests, as candidates for sampling. */ \
    F(list, refused_candidates) /* The same for refused requests. */
STRUCT(PendingCounts);
