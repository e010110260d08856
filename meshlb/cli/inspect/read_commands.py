"""The commands that only read: status, members, pools, pins, explain and heals.

Each sends a request to a node's admin API, and prints the response as JSON or for people. Tables
are made in `show`.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import click
from rich.text import Text

from meshlb import views
from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.identifiers import (
    FORWARD_PROXY_POOL,
    has_split_route,
    resolve_backend,
    resolve_pool_for_key,
    resolve_pool_for_url,
)
from meshlb.cli.inspect import health, nagios, show, split_wording
from meshlb.cli.options import admin_options, pool_option, secret_argument
from meshlb.cli.pair_wording import describe_casting_vote, describe_rooms_of_pair
from meshlb.cli.queries import fetch_grouped_status, fetch_routes, fetch_status
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.text.name_lists import shortened_list

CERTIFICATE_NAMES_SHOWN: Final = 3
"""The most names shown for a certificate; `--json` has all."""
NO_PIN_HINT: Final = (
    "A `key` in the access log has none until its cookie comes back. If this is a request id,"
    " search the access log for it"
)
"""The addition to the error for a KEY without a pin that looks like an id from the access log."""
RANK_DESCRIPTIONS: Final = {
    "quorate": "quorate: agreed on the side of the majority",
    "minority": "minority: agreed while cut off from the majority",
    "provisional": "provisional: made by one node, not agreed yet",
}
"""The explanation of each rank of a pin, which says who has agreed on it."""


@click.command(cls=nagios.PluginCommand)
@admin_options
@click.option(
    "--all",
    "shows_all",
    is_flag=True,
    help="List each finding with its id, without groups or the limit of ten of a kind.",
)
@click.option("--nagios", "is_plugin", is_flag=True, help="Print and exit as a Nagios plugin.")
def status(client: AdminClient, as_json: bool, shows_all: bool, is_plugin: bool) -> int:
    """Show whether all is well in the cluster, and the state of the node.

    The exit code is 1 while the node is not ready, except with --json. Findings do not change it,
    so it suits probes. For an exit code that says whether all is well, use --nagios.
    """
    if is_plugin:
        return nagios.check(client)
    if shows_all:
        node_status = health.with_all_findings(client, fetch_status(client))
    else:
        node_status = fetch_status(client) if as_json else fetch_grouped_status(client)
    if as_json:
        json_result.add_fields(node_status.json)
        return 0

    build = "compiled" if node_status.compiled else "pure Python"
    summary_rows: dict[str, str | Text] = {
        "node": (
            f"{node_status.node} (pid {node_status.pid}, meshlb {node_status.version}, {build})"
        ),
        **health.finding_rows(health.active_findings(node_status), node_status),
    }
    # The groups of rows have no headings or indentation, because scripts search for row names.
    show.named_rows(
        summary_rows,
        _node_rows(node_status),
        _cluster_rows(node_status),
        _service_rows(node_status),
    )
    return 0 if node_status.ready else 1


def _node_rows(node_status: views.StatusView) -> dict[str, str | None]:
    """Return the rows about the node itself. Rows that are None or empty are not printed."""
    return {
        "ready": "yes" if node_status.ready else f"no: {node_status.reason}",
        # This says what the other members could not do if this node stopped.
        "do not stop": node_status.cost_of_leaving,
        "up for": plain_text.format_duration(node_status.uptime_s),
        "zone": node_status.zone,
        "configuration": _describe_configuration(node_status.config),
        "workers": _describe_workers(node_status.workers),
        **_earlier_process_rows(node_status.upgrade.earlier),
    }


def _cluster_rows(node_status: views.StatusView) -> dict[str, str | None]:
    """Return the rows about the cluster: its members, and the data that they share."""
    count_by_state = dict(node_status.members)
    alive = count_by_state.pop("alive", 0)
    other_states = "".join(f", {count} {state}" for state, count in count_by_state.items() if count)
    return {
        "cluster": node_status.cluster or "none (standalone node)",
        "members": f"{alive} alive{other_states}",
        # A degraded ("sick") member leaves duties, such as holding floating addresses, to others.
        "duties given up": "\n".join(
            f"{name}: {', '.join(duties)}" for name, duties in node_status.duties_given_up.items()
        ),
        # Voters count towards the majority. A witness only votes, and serves no clients.
        "voters": ", ".join(
            f"{name} (witness)" if name in node_status.witnesses else name
            for name in node_status.voters
        ),
        "pins": f"{node_status.pins:,}" + (" in the cluster" if node_status.cluster else ""),
        "stick table": show.describe_stick_table(node_status),
        "values": _describe_redis_data(node_status.values),
        "casting vote": _describe_casting_vote(node_status.values),
        "rooms": describe_rooms_of_pair(node_status.rooms_depend_on),
    }


def _service_rows(node_status: views.StatusView) -> dict[str, str | None]:
    """Return the rows about what the node serves: listeners, addresses, certificates and more."""
    return {
        **{f"listener {name}": address for name, address in node_status.listeners.items()},
        "publish/subscribe": _describe_pubsub(node_status.pubsub),
        **_floating_address_rows(node_status.addresses),
        "dns": _describe_dns(node_status.dns),
        **_certificate_rows(node_status.certificates),
        "splits": "\n".join(
            f"{split.name}: {split_wording.summary(split)}" for split in node_status.splits
        ),
        "blocks": f"{node_status.blocks:,}; see `meshlb block`" if node_status.blocks else None,
        **_discovery_rows(node_status.discovery),
        "not checked": ", ".join(f"pool {name}" for name in node_status.unchecked_pools),
        **_kubernetes_rows(node_status.kubernetes),
    }


def _describe_configuration(config: views.ConfigView) -> str:
    """Say since when the configuration is in force, and who made the last `meshlb push`."""
    text = f"in force since {plain_text.format_time(config.loaded_at)}"
    pushed = config.pushed
    if pushed is None:
        return text
    text += f"; push {pushed.number} was by {pushed.by}, {plain_text.format_time(pushed.at)}"
    if pushed.superseded:
        text += f"; a reload has superseded {shortened_list(list(pushed.superseded))}"
    return text


def _floating_address_rows(addresses: Mapping[str, views.FloatingAddressView]) -> dict[str, str]:
    """Describe which node holds each floating address, and any trouble with it."""
    return {
        f"address {address}": (f"at {view.holder}" if view.holder else "at no node")
        + (f" since {plain_text.format_time(view.since)}" if view.since else "")
        + (f", because {view.why}" if view.why else "")
        + (f"; another machine has it too: {view.also_at}" if view.also_at else "")
        + (f"; this node cannot take it: {view.why_not}" if view.why_not else "")
        for address, view in addresses.items()
    }


def _describe_dns(dns: views.DnsView | None) -> str | None:
    """Describe the DNS names that the node answers for, if any, and their addresses."""
    if dns is None:
        return None
    answers = ", ".join(dns.answers) or "no address, because no node is serving"
    return f"{', '.join(dns.names)}: {answers}"


def _discovery_rows(pools: Mapping[str, views.DiscoveryView]) -> dict[str, str]:
    """Describe the pools whose backends are discovered, and any failed look-up."""
    return {
        f"pool {name}": f"{discovery.backends} backends from {discovery.source}"
        + (f"; the last look-up was not used: {discovery.reason}" if discovery.reason else "")
        for name, discovery in pools.items()
    }


def _kubernetes_rows(kubernetes: views.KubernetesView | None) -> dict[str, str]:
    """Describe the connection to Kubernetes, and the objects that are not wholly served."""
    if kubernetes is None:
        return {}

    served_counts = ""
    if kubernetes.ingresses is not None:
        served_counts = f"; Ingress objects served: {kubernetes.ingresses:,}"
    if kubernetes.reason:
        state = f"may be outdated: {kubernetes.reason}"
    else:
        state = f"watching {kubernetes.api}"
    rows = {f"Ingress {name}": fault for name, fault in _object_faults(kubernetes).items()}
    if gateway_api := kubernetes.gateway_api:
        served_counts += (
            f"; Gateways: {gateway_api.gateways:,}; their routes: {gateway_api.routes:,}"
        )
        rows |= _object_faults(gateway_api)
    return {"Kubernetes": state + served_counts, **dict(sorted(rows.items()))}


def _object_faults(view: views.KubernetesView | views.GatewayApiView) -> dict[str, str]:
    """Return, by name, why Kubernetes objects were rejected or only partly applied."""
    faults = {name: f"partly applied: {'; '.join(notes)}" for name, notes in view.notes.items()}
    return faults | {name: f"rejected: {reason}" for name, reason in view.rejected.items()}


def _certificate_rows(certificates: Iterable[views.CertificateView]) -> dict[str, str]:
    """Describe the certificates that the cluster orders automatically, by ACME."""
    rows = {}
    for certificate in certificates:
        expires_at = certificate.ends
        next_order_at = plain_text.format_time(certificate.next_order)
        if expires_at:
            line = f"valid until {plain_text.format_time(expires_at)}"
        else:
            line = "none yet, clients see a self-signed or an earlier one"

        # `reason` says why the last order has failed.
        if certificate.ordered_by:
            line += f"; {certificate.ordered_by} is ordering one now"
        elif certificate.reason:
            line += f"; next attempt at {next_order_at}, or soon after `meshlb reload`"
        else:
            line += f"; the next one will be ordered at {next_order_at}"
        if certificate.reason:
            line += f"; failed for {', '.join(certificate.names)}: {certificate.reason}"

        names = certificate.names[:CERTIFICATE_NAMES_SHOWN]
        hidden_count = len(certificate.names) - CERTIFICATE_NAMES_SHOWN
        suffix = f" and {hidden_count} more" if hidden_count > 0 else ""
        rows[f"certificate {', '.join(names)}" + suffix] = line
    return rows


def _earlier_process_rows(processes: Iterable[views.EarlierProcessView]) -> dict[str, str]:
    """Describe the processes that still have connections from before an upgrade."""
    return {
        f"earlier process {process.pid}": (
            f"{process.connections:,} connection{'' if process.connections == 1 else 's'} left"
            f" since {process.since}, meshlb {process.version}"
        )
        for process in processes
    }


def _describe_workers(workers: Sequence[views.WorkerView]) -> str | None:
    if not workers:
        return None
    accepting = sum(worker.accepting for worker in workers)
    # A tunnel is a connection that is only relayed, such as a WebSocket.
    clients = ", ".join(str(worker.connections + worker.tunnels) for worker in workers)
    text = f"{accepting} of {len(workers)} accepting; clients per worker: {clients}"
    restarts = sum(worker.restarts for worker in workers)
    return f"{text}; restarts: {restarts}" if restarts else text


def _describe_pubsub(pubsub: views.PubsubView | None) -> str | None:
    if pubsub is None:
        return None
    counts = f"{pubsub.clients} clients with {pubsub.subscriptions} subscriptions"
    return f"{pubsub.address}, {counts} at this node"


def _describe_casting_vote(values: views.ValuesView | None) -> str | None:
    """Tell a pair which node its Redis clients cannot do without."""
    if values is None or not values.casting_voter:
        return None
    return f"{values.casting_voter}; {describe_casting_vote(values.casting_voter)}"


def _describe_redis_data(values: views.ValuesView | None) -> str | None:
    """Describe the values that Redis clients have stored, if the node keeps any."""
    if values is None:
        return None
    space_used = f"{show.format_size(values.size_bytes)} of {show.format_size(values.room_bytes)}"
    voters = ", ".join(values.voters) or "none yet"
    text = f"{values.keys:,} in the cluster, {space_used}; voters: {voters}"
    if not values.written:
        return f"{text}; cannot be saved, so this node does not vote: {values.reason}"
    return text if values.in_sync else f"{text}; catching up"


@click.command()
@admin_options
def members(client: AdminClient, as_json: bool) -> None:
    """List the members of the cluster as this node sees them.

    Requests and CPU are averages over ten seconds. CPU includes the workers, and 100% is one core.
    """
    response = client.get("/v1/members", details="true")
    if as_json:
        json_result.add_fields(response)
    else:
        show.members(decode_each(views.MemberView, response["members"]))


@click.command()
@admin_options
@pool_option
def pools(client: AdminClient, as_json: bool, pool: str | None) -> None:
    """List the pools and their backends, with the load of all nodes.

    Connections are requests in flight and tunnels. A `+` marks a figure that lacks a node.
    """
    response = client.get("/v1/pools")
    if pool is not None:
        pools_by_name = {view["name"]: view for view in response["pools"]}
        if pool not in pools_by_name:
            pool_names = ", ".join(pools_by_name) or "none"
            raise CommandUsageError(f"there is no pool {pool!r}; the node has: {pool_names}")
        response = {**response, "pools": [pools_by_name[pool]]}

    if as_json:
        json_result.add_fields(response)
        return
    nodes = decode(views.CountedNodesView, response["nodes"])  # Their load is in the figures.
    show.pools(decode_each(views.PoolView, response["pools"]), nodes)


@click.command()
@admin_options
@pool_option
@click.option("--backend", metavar="NAME", help="Only the pins of this backend.")
@click.option(
    "--limit",
    default=100,
    show_default=True,
    type=click.IntRange(1, 1_000),
    help="List at most this many pins.",
)
def pins(
    client: AdminClient, as_json: bool, pool: str | None, backend: str | None, limit: int
) -> None:
    """List the live pins of this node, with hashed keys."""
    params = {"limit": str(limit)}
    if backend is not None:
        params["pool"], params["backend"] = resolve_backend(client, pool, backend)
    elif pool is not None:
        params["pool"] = pool
    response = client.get("/v1/pins", **params)
    if as_json:
        json_result.add_fields(response)
    else:
        show.pins(decode_each(views.PinView, response["pins"]))


@click.command()
@admin_options
@pool_option
@click.option(
    "--url", help="The URL that the client requests; shows its route and selects the pool."
)
@click.option("--from", "address", help="The client's address, if the route depends on it.")
@click.argument("key", required=False, callback=secret_argument)
def explain(
    client: AdminClient,
    as_json: bool,
    pool: str | None,
    url: str | None,
    address: str | None,
    key: str | None,
) -> None:
    """Explain how the session KEY, or a URL, is routed.

    Shows which node pinned the session, when, and why it moved. KEY is what the client sends (a
    cookie's value, NAME=value or a whole Cookie line, a header's value, an address, a room's URL),
    or the hash that `meshlb pins`, the dashboard or the access log shows. `-` reads it from
    standard input, where no other user sees it. With --url, shows the listener, the route with its
    filters and pool, and if it uses the fast path.
    For a shared key, shows the connections at each node.
    At a forward proxy, KEY is 'CLIENT HOST:PORT', with an address or a user as CLIENT.
    For other listeners than HTTP, write tcp://HOST:PORT, udp://HOST:PORT or tls://NAME:PORT.
    """
    if key is None and url is None:
        raise CommandUsageError("name the KEY of a session, or a URL with --url, or both")
    if url is not None and "://" not in url and url.find("/") > 0:
        url = f"http://{url}"  # Accept HOST/PATH, the form in which routes are shown.

    source = address or ""

    # With `--json` only one document is printed, and that is the key's if there is a key.
    if url is not None and not (as_json and key is not None):
        routes = client.get("/v1/routes", url=url, client=source)
        if as_json:
            json_result.add_fields(routes)
        else:
            show.routes(decode_each(views.RouteView, routes["routes"]))
    if key is None:
        return

    # If the route splits sessions between pools, the URL does not say which pool has the pin.
    if pool is None and url is not None and not has_split_route(client, url, source):
        pool = resolve_pool_for_url(client, url, source)
        if pool == FORWARD_PROXY_POOL and " " not in key:
            # A forward proxy's key is `CLIENT HOST:PORT`, and its route is that destination.
            key += " " + fetch_routes(client, url, source)[0].route

    response = _fetch_explanation(client, pool, key)
    if as_json:
        json_result.add_fields(response)
    else:
        _show_explanation(decode(views.Explanation, response))


def _show_explanation(explanation: views.Explanation) -> None:
    """Print the pin of a session, and its history."""
    # Two nodes agree on the pin of a key: its primary (`home`) and its `backup`.
    backup_note = (
        f"with a copy at {explanation.backup}" if explanation.backup else "without a backup"
    )
    # `reserve` says why new sessions begin at other backends, if they do.
    state = ", ".join(filter(None, (explanation.backend_state, explanation.reserve)))
    rows = {
        "backend": f"{explanation.backend} ({state}) of pool {explanation.pool}",
        "address": explanation.endpoint,
        "recognised by": explanation.rule or explanation.by,
        "pinned by": f"{explanation.made_by}, {plain_text.format_time(explanation.made_at)}",
        # The epoch counts how often the pin has moved.
        "moved": show.format_times(explanation.epoch),
        "rank": RANK_DESCRIPTIONS.get(explanation.rank, explanation.rank),
        "expires in": f"{plain_text.format_duration(explanation.expires_in_s)}, unless used",
        "kept by": f"{explanation.home}, {backup_note}" if explanation.home else None,
    }
    if not explanation.made_by:  # There is no pin in the stick table yet.
        rows["pinned by"] = None
        rows["rank"] = "none: only the cookie names the backend, until it comes back"
    # A room is a key that many clients share, so that they meet at one backend.
    if explanation.room:
        rows |= _shared_key_rows(explanation.room)

    show.named_rows(rows)
    for change in explanation.history:
        plain_text.print_line(f"{plain_text.format_time(change.at)}  {change.what}")


def _shared_key_rows(room: views.RoomView) -> dict[str, str | None]:
    """Return a row for each node with its connections for a key that many clients share."""
    rows: dict[str, str | None] = {}
    for node, counts in room.connections.items():
        per_backend = (f"{count} to {backend}" for backend, count in sorted(counts.items()))
        rows[f"connections at {node}"] = ", ".join(per_backend) or "none"
    for node, why in room.missing.items():
        rows[f"connections at {node}"] = f"unknown: {why}"
    return rows


def _fetch_explanation(client: AdminClient, pool: str | None, key: str) -> Any:
    """Return the node's JSON explanation of the pin of `key`."""
    try:
        return client.get("/v1/explain", pool=resolve_pool_for_key(client, pool, key), key=key)
    except NodeRefusedError as refusal:
        # The access log shows both hashed keys and request ids as 32 hexadecimal digits.
        if refusal.code != "no_pin" or not re.fullmatch("[0-9a-f]{32}", key):
            raise
        raise NodeRefusedError(f"{refusal}. {NO_PIN_HINT}", code=refusal.code) from None


@click.command()
@admin_options
@click.option(
    "--all", "shows_all", is_flag=True, help="Show every recorded move, not only the first ten."
)
def heals(client: AdminClient, as_json: bool, shows_all: bool) -> None:
    """List healed partitions, and the pins that moved."""
    response = client.get("/v1/heals")
    if as_json:
        json_result.add_fields(response)
    elif healed := decode_each(views.HealedPartitionView, response["heals"]):
        show.healed_partitions(healed, moves_max=None if shows_all else show.MOVES_SHOWN)
    else:
        status = fetch_status(client)
        uptime = plain_text.format_duration(status.uptime_s)
        plain_text.print_line(f"no partition has ended since {status.node} started, {uptime} ago")
