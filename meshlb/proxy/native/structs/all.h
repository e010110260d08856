/* All structs that Python sees, each with the module of its class. */

#pragma once

#include "limiting.h"
#include "listener.h"
#include "routes.h"
#include "tunnels.h"

#define STRUCTS(EACH) \
    EACH(Decisions, "proxy.decision_cache.decisions") \
    EACH(DecisionCache, "proxy.decision_cache.invalidation") \
    EACH(ListenerClients, "proxy.admission.client_register") \
    EACH(RequestRecorder, "proxy.context.request_recorder") \
    EACH(RequestCounts, "proxy.logs.request_counts") \
    EACH(Latest, "proxy.logs.request_counts") \
    EACH(Acceptor, "proxy.listeners.acceptor") \
    EACH(TcpPlan, "proxy.listeners.tcp_plan") \
    EACH(ConnectAttempt, "proxy.listeners.tcp_plan") \
    EACH(TunnelPlan, "tunnel.owned_tunnels") \
    EACH(OwnedTunnels, "tunnel.owned_tunnels") \
    EACH(Paths, "proxy.routing.route_matching") \
    EACH(Plan, "proxy.plans.steps") \
    EACH(BackendTurns, "proxy.decision_cache.backend_turns") \
    EACH(Limit, "core.rate_limits") \
    EACH(Bucket, "core.rate_limits") \
    EACH(Capacity, "upstream.queueing") \
    EACH(QueuedRequest, "upstream.queueing")
