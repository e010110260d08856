/* The settings and counters of the UDP flows that C carries. A flow is the datagrams between one
 * client and its backend.
 *
 * Each `F(type, name)` is also an attribute of the Python class with the struct's name, which
 * documents it; see `struct.h`.
 */

#pragma once

#include "struct.h"

/* What C needs to know of one UDP listener. */
#define UdpPlan_FIELDS(F) \
    F(object, context) \
    F(int, fd) \
    F(int, raw_fd) /* The socket for transparent sending; -1 until needed. */ \
    F(bytearray, buffer) \
    F(dict, flows) \
    F(object, move_to_end) /* Marks one of `flows` as recently used. */ \
    F(int, flows_max) \
    F(object, ports) \
    F(list, listener_plans) /* The plans of all listeners that have a socket. */ \
    F(dict, cooldowns) /* When each recently closed local port may be reused. */ \
    F(int, all_flows_max) \
    F(float, idle_s) \
    F(float, recheck_s) \
    F(bool, is_logged) \
    F(bool, is_split) /* A pool has to be chosen for each flow. */ \
    F(bool, checks_address) \
    F(dict, admitted_addresses) /* The addresses that the access rules have let in. */ \
    F(object, rate) /* The rate limit on new flows, or None. */ \
    F(object, picks) /* The next backends, if the pool is not sticky. */ \
    F(object, spare_sockets) /* The sockets that wait for a new flow. */ \
    F(object, pause_timers) /* The timer that ends a pause between two reads, if any. */ \
    F(bool, may_pause_reads) /* The socket has a large queue, and has never replied. */ \
    F(float, reads_per_s) \
    F(float, window_at) /* When the counting of `window_reads` began. */ \
    F(int, window_reads) \
    F(dict, plans) /* The `FlowPlan` of each backend. */ \
    F(dict, closed_ports) /* The backends whose port is closed. */ \
    F(int, kernel_drops) /* The kernel's count of datagrams dropped at `fd`. */ \
    F(int, up_bytes) \
    F(int, down_bytes) \
    F(int, unsent) /* The datagrams that could not be sent. */ \
    F(int, evicted) /* The flows that were ended because of a limit on flows. */ \
    F(int, pins_hit) /* The new flows whose backend was in the stick table. */
STRUCT(UdpPlan);

/* The flows of one listener at one backend. */
#define FlowPlan_FIELDS(F) \
    F(object, listener) \
    F(object, backend) \
    F(bytes, address) \
    F(bool, is_sticky) \
    F(bool, is_transparent) /* Datagrams keep the client's address as their source. */ \
    F(int, flows) \
    F(int, received_bytes) \
    F(int, sent_bytes) \
    F(int, served) /* The replies, counted at most once per flow in COUNT_SERVED_EVERY_S. */ \
    F(int, unanswered) /* How often a flow has waited in vain for a reply. */
STRUCT(FlowPlan);
