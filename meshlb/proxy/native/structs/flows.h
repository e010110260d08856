/* The plans and counts of the UDP flows that the C code owns. */

#pragma once

#include "struct.h"

#define UdpPlan_FIELDS(F) \
    F(object, context) \
    F(int, fd) \
    F(int, raw_fd) \
    F(bytearray, buffer) \
    F(dict, flows) \
    F(object, move_to_end) \
    F(int, flows_max) \
    F(object, ports) \
    F(list, owners) \
    F(dict, cooldowns) \
    F(int, all_flows_max) \
    F(float, idle_s) \
    F(float, recheck_s) \
    F(bool, is_logged) \
    F(bool, is_split) \
    F(bool, checks_address) \
    F(dict, admitted) \
    F(object, rate) \
    F(object, picks) \
    F(object, spares) \
    F(object, timers) \
    F(bool, may_pause) \
    F(float, reads_per_s) \
    F(float, window_at) \
    F(int, window_reads) \
    F(dict, plans) \
    F(dict, closed_ports) \
    F(int, unread) \
    F(int, up_bytes) \
    F(int, down_bytes) \
    F(int, unsent) \
    F(int, evicted) \
    F(int, pins_hit)
STRUCT(UdpPlan);

#define FlowPlan_FIELDS(F) \
    F(object, listener) \
    F(object, backend) \
    F(bytes, address) \
    F(bool, is_sticky) \
    F(bool, is_transparent) \
    F(int, flows) \
    F(int, received_bytes) \
    F(int, sent_bytes) \
    F(int, served) \
    F(int, unanswered)
STRUCT(FlowPlan);
