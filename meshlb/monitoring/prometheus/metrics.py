"""Every metric of a node: its name, its labels, its help text, and the source of its value.

`DEFINITIONS` defines the metrics, and `make reference` lists them for operators in
the manual. The functions below return their current values by name. Each is a plain
number, a mapping from the values of the metric's only label, or pairs of a tuple of label values
and a number.

A finding is a problem that monitoring reports. A rebalance closes long-lived connections, to spread
them over the nodes. A duty is work that a node with a fault leaves to healthier ones.
"""

import re
from collections.abc import Iterator, Mapping
from itertools import product
from typing import Final

from prometheus_client.core import Metric

from meshlb import __version__
from meshlb.cluster import rebalancing
from meshlb.cluster.addresses.lost_clients import LostClients
from meshlb.cluster.mesh import Mesh
from meshlb.core.affinity.learning.json_ids import IdOutcome
from meshlb.core.configuration.acme_schedule import SECOND_MS, next_order_ms
from meshlb.core.fitness.checks import Duty
from meshlb.counters import ProxyCounters, WorkerCounters
from meshlb.logs import log_output
from meshlb.logs.bugs import bugs
from meshlb.model import BackendState
from meshlb.monitoring.facts.client_outcomes import client_outcomes
from meshlb.monitoring.findings.cluster_findings import ClusterFindings
from meshlb.monitoring.prometheus.exposition import (
    MetricFamily,
    MetricValues,
    collect,
    process_usage,
)
from meshlb.monitoring.status import StatusSources, members_by_state, sync_views
from meshlb.node.config.parts import ConfigParts
from meshlb.node.serving import Serving
from meshlb.outcomes import REDIS_PORT, Reason
from meshlb.proxy.admission.overload_queue import SHED_REASONS
from meshlb.proxy.listeners.first_bytes import WaitOutcome
from meshlb.proxy.listeners.handshakes import FAILURES
from meshlb.text.terminal import legible
from meshlb.upstream.backend import is_endpoint
from meshlb.upstream.session_meter import SESSION_KINDS, MoveReason
from meshlb.views import SyncView
lazy from meshlb.cluster.values.replicated_values import ReplicatedValues

DEFINITIONS: Final = """
gauge meshlb_build_info{version}: Always 1; the label is the version of meshlb.
gauge meshlb_finding{kind, severity, id, text, muted}: 1 for each finding of `meshlb status`. Every
  node has those of the whole cluster. `muted` is `true` or `false`.
counter meshlb_internal_errors: Bugs of meshlb that the node or its workers have hit since its start
  or upgrade. The finding `internal_error` names the part.
counter meshlb_reloads{outcome}: Configuration reloads, by outcome: `done` or `failed`.
gauge meshlb_config_reload_successful: 0 if the last reload failed, so that the previous
  configuration is still in force; otherwise 1.
gauge meshlb_config_pushed_in_force: 0 if the node's configuration differs from the one that was
  pushed last, unless all nodes have since reloaded the same file; otherwise 1.
gauge meshlb_kubernetes_current: 0 while pods or routes from Kubernetes may be outdated, for
  instance because the API server is away; otherwise 1.
gauge meshlb_gateway_objects_rejected: Gateways, their routes and policies that are not served.
gauge meshlb_ingresses_rejected: Ingress objects that are not served; `meshlb status` says why.
gauge meshlb_limit_reached{limit, where}: 1 for each limit that the node has reached. The log and
  `meshlb status` report these too.
gauge meshlb_blocks: Addresses and networks that `meshlb block` refuses now. Every node has those
  of the whole cluster.
gauge meshlb_upgrade_successful: 0 if the last upgrade failed, so that the old process is still
  serving; otherwise 1.
counter meshlb_http_requests{listener, pool, backend, status}: Requests answered, by status class.
  The node's own responses have no backend label, and may have no pool. If a backend fails to
  respond, the 502 or 504 is counted for that backend.
histogram meshlb_http_first_byte_seconds{listener, pool, backend}: Time from the request headers to
  the first byte of the response.
histogram meshlb_http_duration_seconds{listener, pool, backend}: Time from the request headers to
  the end of the response.
counter meshlb_http_retries{listener, pool, backend}: Requests that a backend did not accept, or
  answered with a status of `retry_on`, and that were sent again to it or to another one.
counter meshlb_http_bytes{listener, pool, backend, direction}: Bytes of request bodies (`upstream`)
  and response bodies (`downstream`).
counter meshlb_requests{listener, status}: Requests answered, by listener and status class.
counter meshlb_malformed_requests: Requests rejected as malformed.
counter meshlb_requests_unrouted{listener}: Requests that got 404 because no route matched.
counter meshlb_requests_beyond_limits{listener, route, limit}: Requests that a route rejected for
  exceeding its `limit` (`rate`, status 429) or its `max_body` (`body`, status 413).
counter meshlb_python_requests{listener, reason}: Requests that Python carried instead of the
  fast path, at several times the CPU. The manual's page on performance explains the reasons.
counter meshlb_http2_floods: HTTP/2 connections closed for sending thousands of cancelled requests
  or useless frames.
counter meshlb_udp_dropped{reason}: Datagrams that UDP listeners dropped, and flows evicted for new
  ones. `unread` means that the kernel's queue was full: raise net.core.rmem_max, or give the node
  CAP_NET_ADMIN.
counter meshlb_outcomes{listener, route, pool, backend, reason, blame}: What has become of requests,
  tunnels, flows and refused connections. `blame` is `nobody`, `service`, `client` or `doubtful`.
counter meshlb_proxy_headers_refused: Connections closed because their PROXY header was missing,
  malformed or late.
counter meshlb_tls_handshakes{listener, kind}: TLS handshakes completed with clients, full and
  resumed.
counter meshlb_tls_handshakes_failed{listener, reason}: Failed TLS handshakes with clients,
  including ClientHellos that could not be read for passthrough.
counter meshlb_connection_keys{listener, outcome}: TCP clients in whose first bytes an `mqtt` or
  `rdp` rule has `found` a key. The next rule decides if the key is `absent`, `too-far` (beyond 16
  KiB) or `timed-out`. Clients that have `broken-off` or were `crowded-out` reach no backend.
gauge meshlb_certificate_expiry_timestamp_seconds{path}: Expiry of each certificate that this node
  presents to clients, members or backends, in Unix time. It follows the certificate in use.
gauge meshlb_acme_certificate_expiry_timestamp_seconds{name}: Expiry of the ACME certificate for a
  name, in Unix time; 0 while there is none.
gauge meshlb_acme_next_order_timestamp_seconds{name}: When the ACME certificate for a name will next
  be ordered or retried, in Unix time.
gauge meshlb_acme_failures{name}: Failed ACME orders for a name since the last success, on any node.
counter meshlb_relayed_bytes{direction}: Bytes relayed in tunnels (WebSockets, TCP) and UDP flows.
  HTTP bodies are not included.
counter meshlb_tunnel_bytes{listener, pool, backend, direction}: Bytes of tunnels and UDP flows to a
  backend (`upstream`) and from it (`downstream`). Open tunnels are counted at least every 30 s.
  A forward proxy's destinations, and backends that were removed, have no pool and backend.
gauge meshlb_connections{kind}: Open connections, by kind.
gauge meshlb_websockets: Open WebSockets, which a rebalance spreads over the nodes.
counter meshlb_websockets_rebalanced: WebSockets that this node closed for a rebalance.
counter meshlb_connections_rebalanced{kind}: Other connections that this node closed for a
  rebalance: `tcp`, `forward` or `redis`.
gauge meshlb_rebalance_state{state}: 1 for the state of the latest rebalance that this node knows
  of: `running`, `even`, `stopped` or `failed`; 0 for the other states.
gauge meshlb_loop_lag_seconds: How late the event loop's most recent timer fired, in the main
  process or the slowest worker.
gauge meshlb_loop_lag_max_seconds: The largest lag of the main process or any worker since the
  start.
counter meshlb_accepted{listener}: Client connections and UDP flows accepted. The Redis port is the
  listener `[redis]`.
counter meshlb_accepting_paused{listener}: How often the listener paused accepting, because it was
  at max_connections or out of file descriptors.
gauge meshlb_accepting_full{listener, reason}: Processes of this node that have been unable to
  accept clients for at least a second, because they are at max_connections (`limit`) or out of file
  descriptors (`descriptors`). New clients wait.
gauge meshlb_clients_waiting{listener}: New clients that wait for their turn, because more arrive
  than the node can serve at once.
histogram meshlb_client_wait_seconds{listener}: How long such clients have waited, whether they were
  served or not. Clients that did not have to wait are not included.
counter meshlb_clients_shed{listener, reason}: Waiting clients that were not served: they gave up
  (`left`), or the node disconnected them while others were giving up (`no-room`).
counter meshlb_requests_aborted{listener}: Requests whose clients disconnected before the response.
counter meshlb_connections_unserved{listener}: Client connections to TCP listeners for which no
  backend was available.
counter meshlb_backend_connects: Attempts to connect to a backend.
counter meshlb_backend_connects_failed: Failed attempts to connect to a backend.
counter meshlb_requests_moved: Requests and flows sent to another backend because the first one was
  unreachable.
counter meshlb_requests_repeated: Requests sent again because their keep-alive connection had
  already been closed, or the backend had not started to process them.
gauge meshlb_buffer_bytes{place}: The bytes of buffered bodies, in `memory` and on the `disk`.
counter meshlb_buffer_written_bytes: The bytes of buffered bodies that were written to files.
counter meshlb_buffer_requests_refused{reason}: Requests for whose bodies there was no room, because
  of the `body_limit`, the `node_limit` or a `disk_error`.
counter meshlb_buffer_responses_streamed{reason}: Responses that kept their backends waiting because
  there was no room, for the same reasons.
counter meshlb_access_log_lines_lost: Access log lines that could not be written.
counter meshlb_spans_lost: Spans that were dropped because the collector was slow or away.
counter meshlb_log_lines_dropped: Lines of the node's log that were dropped, because writing failed
  or the log's reader was too slow.
gauge meshlb_backend_state{pool, backend, state}: 1 for the backend's current state as this node
  sees it, 0 for the other states.
gauge meshlb_backend_standby{pool, backend}: 1 for each backend that is down only because it is a
  healthy standby.
gauge meshlb_pool_backends_serving{pool}: Backends of the pool that can serve sessions, as this node
  sees it.
gauge meshlb_pool_reserve_used{pool, reserve}: 1 while this node sends new sessions to a backup
  backend (`backup`) or to another zone (`zone`).
gauge meshlb_split_share{split, pool}: The part of a split's new sessions, from 0 to 1, that this
  node sends to the pool. It is 0 while none of the pool's backends takes new sessions.
gauge meshlb_backend_connections{pool, backend}: Requests and tunnels that this node has in progress
  at the backend.
gauge meshlb_backend_waiting{pool, backend}: Requests and tunnels queued on this node because the
  backend is at `max_connections`.
counter meshlb_backend_waits{pool, backend}: Requests and tunnels that were queued because the
  backend was at `max_connections`.
counter meshlb_backend_waits_failed{pool, backend}: Queued requests and tunnels that reached
  `queue_timeout`; HTTP clients got 503.
gauge meshlb_workers: Worker processes that accept clients; 0 if the node runs without workers.
counter meshlb_worker_restarts: Worker processes that exited and were replaced.
counter meshlb_worker_process_cpu_seconds{worker}: CPU time of each worker. The usual `process_*`
  metrics cover only the main process.
gauge meshlb_worker_process_resident_memory_bytes{worker}: Resident memory of each worker, including
  what it shares with the others.
counter meshlb_worker_words_dropped: Claims, pins and touches that workers could not send to the
  main process because their queue was full.
gauge meshlb_values: Values stored by Redis clients.
gauge meshlb_values_bytes: Total size of the stored values and their keys.
gauge meshlb_values_room_bytes: The limit on the total size of stored values; beyond it, writes are
  refused.
histogram meshlb_values_seconds{kind}: How long this node's Redis clients waited for a `read` or a
  `write` of a value.
counter meshlb_values_refused{reason}: Refused reads and writes, by Redis error code: OOM (size
  limit reached), NOREPLICAS (no majority), MISCONF (cannot write to the disk), BUSY.
counter meshlb_redis_beyond_limits{limit}: Commands and clients that the Redis port refused for a
  limit, also within scripts and transactions. The manual's page on Redis commands lists the limits.
gauge meshlb_values_written: 1 while values can be written to the disk; 0 while they cannot.
gauge meshlb_floating_address{address}: 1 for each floating address that this node holds, 0 for the
  others.
gauge meshlb_floating_address_for_seconds{address}: How long each floating address has been with its
  current holder, as far as this node knows; 0 while no node holds it.
gauge meshlb_floating_address_doubled{address}: 1 for each floating address of this node that a
  machine outside the cluster also uses.
counter meshlb_floating_addresses_taken: Floating addresses that this node has taken over.
gauge meshlb_lost_clients_known: Client connections to other nodes' floating addresses that this
  node tracks, so that it can notify the clients if their node fails.
counter meshlb_lost_clients_told: Clients that this node notified of their lost connection after it
  took over a floating address.
counter meshlb_dns_questions{outcome}: Queries to the node's name server, by outcome. `unserved`: no
  node was available. `by-tcp` and `dropped`: one network sent too many queries.
gauge meshlb_pubsub_clients: Connected Redis clients.
gauge meshlb_pubsub_subscriptions: Channels and patterns that Redis clients are subscribed to.
counter meshlb_pubsub_messages{kind}: Pub/sub messages: `published` on this node, `received` from
  other nodes, `delivered` to clients, `missed` by members that were too slow or absent, or
  `abandoned` by a client that left before its late request ran.
counter meshlb_pubsub_cut_off: Redis clients disconnected because they did not read their messages.
counter meshlb_pins{outcome}: Decisions on session keys, by outcome. `conflict` stays 0 unless there
  is a double fault. `provisional` grows while neither the primary nor the backup of a key responds.
counter meshlb_sticky_requests{pool, session}: Requests, TCP connections and UDP flows of a sticky
  pool, whose session was `known` or `new`, or that were `keyless`.
counter meshlb_sessions_moved{pool, reason}: Sessions that this node moved, because their backend
  was `down`, `unreachable`, `draining`, in `maintenance` or `removed`.
counter meshlb_learned_ids{pool, outcome}: Responses in which a sticky rule with `learn` has `found`
  an id, or in which it was `absent` or `unreadable`. A found id that is pinned to another backend
  also counts as `duplicate`.
gauge meshlb_connections_apart{pool}: WebSockets and TCP connections of this node at another
  backend than their pin, for pools that have any. Sessions by meshlb's cookie are not counted.
gauge meshlb_pins_live{pool, backend}: Live pins in this node's stick table.
gauge meshlb_members{state}: Members in this node's view, including itself, by state.
gauge meshlb_duty_given_up{duty}: 1 while this node is sick and leaves the duty to fitter ones,
  otherwise 0. The duties are `slots`, `awaited`, `address`, `dns` and `redis`.
counter meshlb_duty_moves{duty}: How often this node has given up the duty, or has taken it back.
gauge meshlb_quorate: 1 while this node is in contact with a majority of its cluster, otherwise 0.
counter meshlb_mesh_datagrams{kind}: Datagrams between members: `received`, `sent`, or `unsent`
  because the kernel refused them.
counter meshlb_mesh_deltas{direction}: Replication log records sent to and received from members.
counter meshlb_links_opened: TCP connections to members that were established.
counter meshlb_links_closed{reason}: TCP connections to members that were closed, by reason.
counter meshlb_tables_pulled: Stick tables that this node requested from a member.
counter meshlb_pins_direct: New pins that this node made without waiting for another node.
counter meshlb_pins_pulled: Records received in the stick tables that this node requested.
counter meshlb_tables_served: Stick tables that members requested from this node.
counter meshlb_tables_compared: Comparisons of stick tables that this node started.
counter meshlb_claims_fenced: Claims refused because the views of two members disagreed.
counter meshlb_claims_overflowed: Claims answered without agreement because too many were in
  progress.
counter meshlb_pins_announced: Pins that this node announced as the backup, in place of their
  primary.
counter meshlb_records_refused: Records rejected because a correctly working member would never send
  them.
counter meshlb_keys_repaired: Keys that differed in a comparison started by this node, and were
  repaired.
gauge meshlb_sync_differing_keys{peer}: Keys that differed in the last comparison of stick tables
  with the peer.
gauge meshlb_sync_age_seconds{peer}: Time since the last comparison of stick tables with the peer.
gauge meshlb_store_written: 1 while the stick table is written to the disk; 0 while it is only in
  memory, because the disk is full or failing.
gauge meshlb_store_waiting_pins: Records that are only in memory, because they could not be written
  yet.
counter meshlb_store_forgotten_pins: Records dropped because they could not be written and the
  backlog was full.
counter meshlb_heals: Partitions that have healed.
counter meshlb_heal_pins_moved: Live pins that were replaced by the other side's pins when a
  partition healed.
counter meshlb_claims_hedged: Claims that were also sent to the backup, because the primary did not
  respond within 0.1 s.
counter meshlb_sessions_refused: New or moved sessions that strict mode refused because the nodes
  could not agree on a pin.
counter meshlb_messages_unknown: Messages ignored because they belong to a later version of the
  protocol.
counter meshlb_datagrams_refused{reason}: Datagrams rejected on the cluster port, by reason.
counter meshlb_handshakes_refused{reason}: Failed handshakes between members, incoming and outgoing,
  by reason. `broken` grows while an address in `join` does not respond.
counter meshlb_refused_by_peers{reason}: Handshakes in which another member refused this node, by
  reason.
"""
"""Each metric as `TYPE NAME{LABELS}: HELP`; indented lines continue the help text."""

_DEFINITION: Final = re.compile(
    r"^(counter|gauge|histogram) (\w+)(?:\{(.+)\})?: (.+(?:\n  .+)*)", re.MULTILINE
)

FAMILIES: Final = tuple(
    MetricFamily(kind, name, text.replace("\n ", ""), tuple(labels.split(", ")) if labels else ())
    for kind, name, labels, text in _DEFINITION.findall(DEFINITIONS)
)

STATUS_CLASSES: Final = range(1, 6)
"""The classes of status codes, from 1xx to 5xx."""


def current_metrics(
    sources: StatusSources,
    cluster_findings: ClusterFindings,
    rebalancer: rebalancing.Rebalancer,
    lost_clients: LostClients,
) -> Iterator[Metric]:
    """Return all metrics with their current values.

    Args:
        sources: the parts of the running node; its `ports` are the built-in services, such as the
            Redis port and the name server.
        lost_clients: tracks the clients of other nodes' floating addresses, to notify them if their
            node fails.
    """
    return collect(
        FAMILIES,
        _main_metrics(sources, cluster_findings)
        | _process_metrics(sources, rebalancer)
        | _address_dns_and_pubsub_metrics(sources, lost_clients),
    )


def _main_metrics(
    sources: StatusSources, cluster_findings: ClusterFindings
) -> dict[str, MetricValues]:
    """Return the metrics of findings, traffic, backends, stored data and the cluster."""
    counters = sources.serving.counters()
    return {
        "meshlb_finding": [
            (
                (
                    finding.kind,
                    finding.severity,
                    finding.id,
                    legible(finding.text),
                    "true" if finding.is_muted else "false",
                ),
                1,
            )
            for finding in cluster_findings.current(names_this_node=True)
        ],
        **_worker_metrics(sources.serving),
        "meshlb_blocks": len(sources.serving.plane.blocked.networks),
        "meshlb_limit_reached": [
            ((limit.limit, limit.where), 1) for limit in sources.limits.view()
        ],
        "meshlb_outcomes": [
            (
                (listener_name, row.route, row.pool, row.backend, row.reason, reason.blame.value),
                row.clients,
            )
            # `earlier_outcomes` are counts from before an upgrade, which the built-in services' own
            # counters lack.
            for listener_name, row in client_outcomes(
                sources.ports, counters.proxy, sources.ports.earlier_outcomes
            )
            if (reason := Reason.find(row.reason)) is not None
        ],
        "meshlb_accepted": {
            name: listener.accepted for name, listener in counters.proxy.listeners.items()
        }
        | ({REDIS_PORT: sources.ports.redis.accepted} if sources.ports.redis.ports else {}),
        "meshlb_tunnel_bytes": [
            ((name, pool, backend, direction), count)
            for name, listener in counters.proxy.listeners.items()
            for key, count in listener.tunnel_bytes.items()
            for direction, pool, backend in [key.split("/")]
        ],
        **_http_metrics(counters.proxy),
        **_listener_metrics(counters.proxy),
        **_handshake_metrics(counters.proxy),
        **_overload_queue_metrics(counters.proxy),
        **_certificate_metrics(sources.config),
        **_backend_metrics(sources.serving, counters),
        **_redis_value_metrics(
            None if sources.ports.values is None else sources.ports.values.shared
        ),
        **_stick_table_metrics(sources, counters.proxy),
        **_cluster_metrics(sources.mesh, sync_views(sources.mesh)),
        "meshlb_connections_rebalanced": {
            **{kind: counters.proxy.tunnels_rebalanced[kind] for kind in ("tcp", "forward")},
            "redis": sources.ports.redis.rebalanced,
        },
    }


def _process_metrics(
    sources: StatusSources, rebalancer: rebalancing.Rebalancer
) -> dict[str, MetricValues]:
    """Return the metrics of reloads, upgrades, rebalances, the event loop and workers."""
    rebalance = rebalancer.progress
    config = sources.config
    return {
        "meshlb_build_info": {__version__: 1},
        "meshlb_reloads": {"done": config.reloader.succeeded, "failed": config.reloader.failed},
        "meshlb_config_reload_successful": config.reloader.last_failure is None,
        "meshlb_config_pushed_in_force": config.pusher is None or config.pusher.runs_shared_file,
        "meshlb_kubernetes_current": not config.kubernetes.fault,
        "meshlb_gateway_objects_rejected": config.kubernetes.gateway_rejected_count,
        "meshlb_ingresses_rejected": config.kubernetes.rejected_count,
        "meshlb_upgrade_successful": sources.upgrader.failed_at is None,
        "meshlb_rebalance_state": {
            state: rebalance is not None and rebalance.state == state
            for state in rebalancing.STATES
        },
        "meshlb_loop_lag_seconds": max(lag.latest_s for lag in sources.serving.loop_lags),
        "meshlb_loop_lag_max_seconds": max(lag.largest_s for lag in sources.serving.loop_lags),
        "meshlb_workers": sum(worker.accepting for worker in sources.serving.workers),
        "meshlb_worker_restarts": sum(worker.restarts for worker in sources.serving.workers),
    }


def _worker_metrics(serving: Serving) -> dict[str, MetricValues]:
    usage_by_worker = {
        str(worker.number): process_usage(worker.pid) for worker in serving.workers if worker.pid
    }
    return {
        f"meshlb_worker_{name}": {
            number: usage[name] for number, usage in usage_by_worker.items() if name in usage
        }
        for name in ("process_cpu_seconds", "process_resident_memory_bytes")
    }


def _http_metrics(proxy: ProxyCounters) -> dict[str, MetricValues]:
    """Return the HTTP metrics, by listener, pool and backend.

    For responses that the node has made itself, the backend is empty, and perhaps the pool too.
    """
    requests = [
        ((listener_name, pool, backend), counters)
        for listener_name, listener in proxy.listeners.items()
        for key, counters in listener.requests.items()
        for pool, _, backend in [key.partition("/")]
    ]
    return {
        "meshlb_http_requests": [
            ((*labels, f"{status}xx"), counters.answered[status])
            for labels, counters in requests
            for status in STATUS_CLASSES
        ],
        "meshlb_http_first_byte_seconds": [
            (labels, counters.first_byte) for labels, counters in requests
        ],
        "meshlb_http_duration_seconds": [
            (labels, counters.duration) for labels, counters in requests
        ],
        "meshlb_http_retries": [(labels, counters.retries) for labels, counters in requests],
        "meshlb_http_bytes": [
            ((*labels, direction), count)
            for labels, counters in requests
            for direction, count in (
                ("upstream", counters.up_bytes),
                ("downstream", counters.down_bytes),
            )
        ],
    }


def _listener_metrics(proxy: ProxyCounters) -> dict[str, MetricValues]:
    listeners = proxy.listeners
    return {
        "meshlb_requests": [
            ((name, f"{status}xx"), stats.answered[status])
            for name, stats in listeners.items()
            for status in STATUS_CLASSES
        ],
        "meshlb_malformed_requests": sum(stats.malformed for stats in listeners.values()),
        "meshlb_requests_unrouted": {name: stats.unrouted for name, stats in listeners.items()},
        "meshlb_requests_beyond_limits": [
            ((name, route, limit), count)
            for name, stats in listeners.items()
            for key, count in stats.beyond_limits.items()
            for limit, _, route in [key.partition(" ")]  # `rate ROUTE` or `body ROUTE`.
        ],
        "meshlb_python_requests": [
            ((name, reason), count)
            for name, stats in listeners.items()
            for reason, count in stats.by_python.items()
        ],
        "meshlb_http2_floods": sum(stats.floods for stats in listeners.values()),
        "meshlb_udp_dropped": proxy.datagrams_dropped,
        "meshlb_accepting_paused": {name: stats.pauses for name, stats in listeners.items()},
        "meshlb_accepting_full": [
            ((name, reason), count)
            for name, stats in listeners.items()
            for reason, count in (
                ("limit", stats.full_by_limit),
                ("descriptors", stats.full_by_descriptors),
            )
        ],
        "meshlb_requests_aborted": {name: stats.aborted for name, stats in listeners.items()},
        "meshlb_connections_unserved": {name: stats.unserved for name, stats in listeners.items()},
        "meshlb_relayed_bytes": {
            "upstream": proxy.relayed_up_bytes,
            "downstream": proxy.relayed_down_bytes,
        },
        "meshlb_access_log_lines_lost": proxy.access_lines_lost,
        "meshlb_spans_lost": proxy.spans_lost,
        "meshlb_internal_errors": bugs.total,
        "meshlb_log_lines_dropped": proxy.log_lines_dropped + log_output.dropped(),
    }


def _handshake_metrics(proxy: ProxyCounters) -> dict[str, MetricValues]:
    listeners = proxy.listeners
    return {
        "meshlb_proxy_headers_refused": sum(
            stats.proxy_headers_refused for stats in listeners.values()
        ),
        "meshlb_tls_handshakes": [
            ((name, kind), count)
            for name, stats in listeners.items()
            for kind, count in (
                ("full", stats.handshakes - stats.handshakes_resumed),
                ("resumed", stats.handshakes_resumed),
            )
        ],
        "meshlb_tls_handshakes_failed": [
            ((name, reason), stats.handshakes_failed[reason])
            for name, stats in listeners.items()
            for reason in FAILURES
        ],
        "meshlb_connection_keys": [
            ((name, outcome.value), stats.connection_keys[outcome.value])
            for name, stats in listeners.items()
            if stats.connection_keys  # Most listeners read no keys, and need no series.
            for outcome in WaitOutcome
        ],
    }


def _overload_queue_metrics(proxy: ProxyCounters) -> dict[str, MetricValues]:
    listeners = proxy.listeners
    return {
        "meshlb_clients_waiting": {name: listener.waiting for name, listener in listeners.items()},
        "meshlb_client_wait_seconds": [
            ((name,), listener.waits) for name, listener in listeners.items()
        ],
        "meshlb_clients_shed": [
            ((name, reason), listener.shed[reason])
            for name, listener in listeners.items()
            for reason in SHED_REASONS
        ],
    }


def _certificate_metrics(config: ConfigParts) -> dict[str, MetricValues]:
    # If two ACME certificates contain a name, the one with more failures comes last, and so is
    # reported.
    acme_certificates = sorted(config.certificates.issuances(), key=lambda entry: entry[1].failures)
    by_name = {name: issuance for names, issuance in acme_certificates for name in names}
    return {
        "meshlb_certificate_expiry_timestamp_seconds": (
            config.reloader.certificate_dates.expiry_times
        ),
        "meshlb_acme_certificate_expiry_timestamp_seconds": {
            name: issuance.ends_ms / SECOND_MS for name, issuance in by_name.items()
        },
        "meshlb_acme_next_order_timestamp_seconds": {
            name: next_order_ms(issuance) / SECOND_MS for name, issuance in by_name.items()
        },
        "meshlb_acme_failures": {name: issuance.failures for name, issuance in by_name.items()},
    }


def _backend_metrics(serving: Serving, counters: WorkerCounters) -> dict[str, MetricValues]:
    proxy = counters.proxy
    connections = serving.backend_counts.connections()
    idle_connections = counters.idle_upstreams + serving.idle_upstreams()
    queues = [
        ((pool, backend), queue)
        for name, queue in proxy.queues.items()
        for pool, _, backend in [name.partition("/")]
    ]
    return {
        "meshlb_connections": {
            "downstream": sum(listener.connections for listener in proxy.listeners.values()),
            "upstream": idle_connections + sum(connections.values()),
            "tunnels": counters.tunnels,
        },
        "meshlb_websockets": counters.websockets,
        "meshlb_websockets_rebalanced": proxy.websockets_rebalanced,
        "meshlb_backend_connects": proxy.connects,
        "meshlb_backend_connects_failed": proxy.connect_failures,
        "meshlb_requests_moved": proxy.redispatches,
        "meshlb_requests_repeated": proxy.retries,
        "meshlb_buffer_bytes": {
            "memory": proxy.buffers.memory_bytes,
            "disk": proxy.buffers.disk_bytes,
        },
        "meshlb_buffer_written_bytes": proxy.buffers.written_bytes,
        "meshlb_buffer_requests_refused": proxy.buffers.refused,
        "meshlb_buffer_responses_streamed": proxy.buffers.streamed,
        "meshlb_backend_state": (
            ((*labels, state), int(state == current_state))
            # The list reads all states at once, although the series are formatted later.
            for labels, current_state in [
                (labels, backend.state) for labels, backend in serving.backends()
            ]
            for state in BackendState
        ),
        "meshlb_backend_standby": [
            (labels, 1) for labels, backend in serving.backends() if backend.is_standby
        ],
        "meshlb_pool_backends_serving": [
            ((pool,), count) for pool, count in serving.backends_serving().items()
        ],
        "meshlb_pool_reserve_used": [
            ((pool, reserve), int(used > 0))
            # A precedence is a pair: the backup tier, and whether the backends are in another zone.
            for pool, precedence in serving.precedences().items()
            for reserve, used in zip(("backup", "zone"), precedence, strict=True)
        ],
        "meshlb_split_share": {
            (split.name, pool): share
            for split in serving.plane.route_splits.values()
            for pool, share in split.shares.items()
        }.items(),
        "meshlb_backend_connections": connections.items(),
        "meshlb_backend_waiting": [(labels, queue.waiting) for labels, queue in queues],
        "meshlb_backend_waits": [(labels, queue.waits) for labels, queue in queues],
        "meshlb_backend_waits_failed": [(labels, queue.waits_failed) for labels, queue in queues],
        "meshlb_worker_words_dropped": counters.claims_refused + counters.messages_dropped,
    }


def _redis_value_metrics(values: ReplicatedValues | None) -> dict[str, MetricValues]:
    """Return the metrics of Redis data; they have no series if the node serves no Redis clients."""
    if values is None:
        return {family.name: () for family in FAMILIES if family.name.startswith("meshlb_values")}
    return {
        "meshlb_values": values.count,
        "meshlb_values_bytes": values.size_bytes,
        "meshlb_values_room_bytes": values.size_limits.total_bytes,
        "meshlb_values_seconds": [
            (("read",), values.counters.reads.sum_up()),
            (("write",), values.counters.writes.sum_up()),
        ],
        "meshlb_values_refused": values.counters.refused,
        "meshlb_values_written": values.rounds.degraded is None,
    }


def _address_dns_and_pubsub_metrics(
    sources: StatusSources, lost_clients: LostClients
) -> dict[str, MetricValues]:
    conflicting = sources.address_watch.conflicts  # The addresses that another machine uses too.
    holders = sources.addresses.holders()
    redis = sources.ports.redis
    return {
        "meshlb_floating_address": {
            address: holder == sources.mesh.name for address, holder in holders.items()
        },
        "meshlb_floating_address_for_seconds": sources.addresses.held_for_s(),
        "meshlb_floating_address_doubled": {address: address in conflicting for address in holders},
        "meshlb_floating_addresses_taken": sources.addresses.takeover_count,
        "meshlb_lost_clients_known": lost_clients.known_client_count,
        "meshlb_lost_clients_told": lost_clients.notified_count,
        "meshlb_dns_questions": sources.ports.name_server.outcomes,
        "meshlb_redis_beyond_limits": {
            limit.value: count for limit, count in redis.beyond_limits.items()
        },
        "meshlb_pubsub_clients": redis.clients,
        "meshlb_pubsub_subscriptions": redis.subscriptions,
        "meshlb_pubsub_messages": {
            "published": redis.counters.published,
            "received": redis.counters.received,
            "delivered": redis.counters.delivered,
            "missed": redis.counters.missed + sources.mesh.best_effort.missed,
            "abandoned": redis.counters.abandoned,
        },
        "meshlb_pubsub_cut_off": redis.counters.cut_off,
    }


def _stick_table_metrics(sources: StatusSources, proxy: ProxyCounters) -> dict[str, MetricValues]:
    """Return the metrics of the stick table.

    A pin is one of its entries, and a claim is a request that the cluster agree on a pin.
    """
    store = sources.store
    claim_outcomes = sources.mesh.counters.claims
    claims = sources.mesh.pins.claims.counters
    healed = sources.mesh.pins.healed_partitions

    # The number of connections, by pool, that are at another backend than their pin.
    misplaced: dict[str, int] = {}
    for pool, _, count in sources.serving.rooms.misplaced_counts():
        misplaced[pool] = misplaced.get(pool, 0) + count

    return {
        "meshlb_pins": {
            "hit": proxy.pins_hit + claim_outcomes["hit"],
            "new": proxy.pins_new + claim_outcomes["new"],
            "moved": claim_outcomes["moved"],
            "provisional": claim_outcomes["provisional"],
            # Keys that two nodes had confirmed for two different backends: this should stay 0.
            "conflict": claims.conflicts,
        },
        **_session_metrics(proxy),
        "meshlb_connections_apart": misplaced,
        "meshlb_pins_live": [
            # Leave out endpoint pins, which only add an IP address to a session's main pin.
            (labels, count)
            for labels, count in store.counts().items()
            if not is_endpoint(labels[1])
        ],
        "meshlb_claims_fenced": claims.fenced,
        "meshlb_claims_overflowed": claims.overflowed,
        "meshlb_claims_hedged": claims.hedged,
        "meshlb_pins_announced": claims.announced,
        "meshlb_records_refused": claims.refused,
        "meshlb_heals": healed.count,
        "meshlb_heal_pins_moved": healed.moved_count,
        "meshlb_store_written": store.degraded is None,
        "meshlb_store_waiting_pins": store.uncommitted_count,
        "meshlb_store_forgotten_pins": store.dropped_pins,
    }


def _session_metrics(proxy: ProxyCounters) -> dict[str, MetricValues]:
    """Return the metrics of sticky pools.

    Each pool that has been used gets zeros too, so that Prometheus sees a first move as an
    increase.
    """
    pools = dict.fromkeys(key.partition("/")[0] for key in proxy.sessions)
    learning_pools = [
        pool for pool in pools if any(proxy.sessions[f"{pool}/{outcome}"] for outcome in IdOutcome)
    ]
    labels_by_metric = {
        "meshlb_sticky_requests": product(pools, SESSION_KINDS),
        "meshlb_sessions_moved": product(pools, map(str, MoveReason)),
        "meshlb_learned_ids": product(learning_pools, map(str, IdOutcome)),
    }
    return {
        metric: [((pool, outcome), proxy.sessions[f"{pool}/{outcome}"]) for pool, outcome in labels]
        for metric, labels in labels_by_metric.items()
    }


def _cluster_metrics(mesh: Mesh, sync_by_peer: Mapping[str, SyncView]) -> dict[str, MetricValues]:
    counters = mesh.counters
    return {
        "meshlb_members": members_by_state(mesh.members()),
        "meshlb_duty_given_up": {
            str(duty.name).lower(): duty in mesh.fitness.given_up(mesh.name) for duty in Duty
        },
        "meshlb_duty_moves": {
            str(duty.name).lower(): count for duty, count in mesh.fitness.duty_changes.items()
        },
        "meshlb_quorate": mesh.is_quorate,
        "meshlb_mesh_datagrams": {
            "received": counters.datagrams_received,
            "sent": counters.datagrams_sent,
            "unsent": counters.datagrams_unsent,
        },
        "meshlb_mesh_deltas": {"received": counters.deltas_received, "sent": counters.deltas_sent},
        "meshlb_links_opened": counters.links_opened,
        "meshlb_links_closed": counters.links_closed,
        "meshlb_tables_pulled": counters.pulls_started,
        "meshlb_pins_direct": counters.direct_pins,
        "meshlb_pins_pulled": counters.pins_pulled,
        "meshlb_tables_served": counters.pulls_served,
        "meshlb_tables_compared": counters.comparisons,
        "meshlb_keys_repaired": counters.keys_repaired,
        "meshlb_sync_differing_keys": {
            peer: comparison.differing_keys for peer, comparison in sync_by_peer.items()
        },
        "meshlb_sync_age_seconds": {
            peer: comparison.age_s for peer, comparison in sync_by_peer.items()
        },
        "meshlb_sessions_refused": counters.sessions_refused,
        "meshlb_messages_unknown": counters.messages_unknown,
        "meshlb_datagrams_refused": counters.datagrams_refused,
        "meshlb_handshakes_refused": counters.handshakes_refused + counters.handshakes_failed,
        "meshlb_refused_by_peers": counters.refused_by_peers,
    }
