/* Lists all structs whose fields both C and Python use; see `struct.h`. */

#pragma once

#include "http2.h"
#include "flows.h"
#include "limiting.h"
#include "listener.h"
#include "opening.h"
#include "routes.h"
#include "tunnels.h"

/* Each row has the name of a struct, and the module below `meshlb` with the Python class of the
 * same name.
 */
#define STRUCTS(EACH) \
    EACH(Decisions, "proxy.decision_cache.decisions") \
    EACH(DecisionCache, "proxy.decision_cache.invalidation") \
    EACH(ListenerClients, "proxy.admission.client_register") \
    EACH(RequestRecorder, "proxy.context.request_recorder") \
    EACH(RequestCounts, "proxy.logs.request_counts") \
    EACH(PendingCounts, "proxy.logs.request_counts") \
    EACH(Acceptor, "proxy.listeners.acceptor") \
    EACH(HttpOpening, "proxy.listeners.http_opening") \
    EACH(TcpPlan, "proxy.listeners.tcp_plan") \
    EACH(ConnectAttempt, "proxy.listeners.tcp_plan") \
    EACH(UdpPlan, "proxy.listeners.udp_plan") \
    EACH(FlowPlan, "proxy.listeners.udp_plan") \
    EACH(TunnelPlan, "tunnel.native_tunnels") \
    EACH(OwnedTunnels, "tunnel.native_tunnels") \
    EACH(PathTable, "proxy.routing.route_matching") \
    EACH(Plan, "proxy.plans.steps") \
    EACH(PreparedPicks, "proxy.decision_cache.prepared_picks") \
    EACH(SessionMeter, "upstream.session_meter") \
    EACH(Http2Session, "core.protocols.http2.session") \
    EACH(StreamState, "core.protocols.http2.session") \
    EACH(Decoder, "core.protocols.http2.hpack") \
    EACH(Occupancy, "upstream.connections.http2") \
    EACH(Limit, "core.load.rate_limits") \
    EACH(Bucket, "core.load.rate_limits") \
    EACH(SharedCounts, "upstream.health.activity") \
    EACH(Capacity, "upstream.queueing") \
    EACH(QueuedRequest, "upstream.queueing")
