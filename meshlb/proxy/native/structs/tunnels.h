/* The plans and counts of the tunnels that the C code owns. */

#pragma once

#include "struct.h"

#define OwnedTunnels_FIELDS(F) \
    F(int, count) \
    F(int, websockets) \
    F(dict, plans) \
    F(dict, in_rooms) \
    F(list, unlogged)
STRUCT(OwnedTunnels);

#define TunnelPlan_FIELDS(F) \
    F(object, owner) \
    F(object, host) \
    F(object, backend) \
    F(object, tunnels) \
    F(float, idle_s) \
    F(float, renew_every_s) \
    F(bool, is_websocket) \
    F(bool, is_logged) \
    F(bool, is_shared) \
    F(int, up_bytes) \
    F(int, down_bytes) \
    F(int, connects) \
    F(int, active_s) \
    F(int, dropped) \
    F(dict, evidence) \
    F(bytes, address) \
    F(float, connect_s) \
    F(float, short_of_ports_until) \
    F(object, take_back)
STRUCT(TunnelPlan);

#define TcpPlan_FIELDS(F) \
    F(object, context) \
    F(dict, pinned_plans) \
    F(object, choose)
STRUCT(TcpPlan);

#define ConnectAttempt_FIELDS(F) \
    F(bytes, for_backend) \
    F(bool, has_client_bytes)
STRUCT(ConnectAttempt);
