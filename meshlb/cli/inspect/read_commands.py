"""The commands that only read: status, members, pools, pins, explain, heals."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import click
from rich.text import Text

from meshlb import views
from meshlb.cli import plain_text
from meshlb.cli.client import AdminClient, show_json
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.identifiers import FORWARD, is_split, the_backend, the_pool_for, the_pool_of_key
from meshlb.cli.inspect import health, nagios, show, split_wording
from meshlb.cli.options import admin_options, pool_option, secret_argument
from meshlb.cli.queries import ask_routes, ask_status
from meshlb.monitoring.decoded_views import decode, decode_each

NAMES_SHOWN: Final = 3
"""The most names shown for a certificate; `--json` has all."""
NO_PIN_HINT: Final = (
    "A `key` in the access log has none until its cookie comes back. If this is a request id,"
    " search the access log for it"
)
RANKS: Final = {
    "quorate": "quorate: agreed on the side of the majority",
    "minority": "minority: agreed while cut off from the majority",
    "provisional": "provisional: made by one node, not agreed yet",
}


@click.command(cls=nagios.PluginCommand)
@admin_options
@click.option("--all", "shows_all", is_flag=True, help="List more than ten findings of a kind.")
@click.option("--nagios", "is_plugin", is_flag=True, help="Print and exit as a Nagios plugin.")
def status(client: AdminClient, as_json: bool, shows_all: bool, is_plugin: bool) -> int:
    """Show whether all is well in the cluster, and the state of the node.

    The exit code is 1 while the node is not ready, except with --json. Findings do not change it,
    so it suits probes. For an exit code that says whether all is well, use --nagios.
    """
    if is_plugin:
        return nagios.check(client)
    answer = ask_status(client)
    if shows_all:
        answer = health.with_all_findings(client, answer)
    if as_json:
        show_json(answer.json)
        return 0
    build = "compiled" if answer.compiled else "pure Python"
    verdict: dict[str, str | Text] = {
        "node": f"{answer.node} (pid {answer.pid}, meshlb {answer.version}, {build})",
        **health.finding_rows(health.findings(client, answer), answer),
    }
    # Groups have no headings and no indentation, because scripts search for the rows' names.
    show.facts(verdict, _node_rows(answer), _cluster_rows(answer), _service_rows(answer))
    return 0 if answer.ready else 1


def _node_rows(answer: views.StatusView) -> dict[str, str | None]:
    return {
        "ready": "yes" if answer.ready else f"no: {answer.reason}",
        "do not stop": answer.cost_of_leaving,
        "up for": plain_text.duration(answer.uptime_s),
        "zone": answer.zone,
        "configuration": _configuration(answer.config),
        "workers": _workers(answer.workers),
        **_earlier(answer.upgrade.earlier),
        "tunnels": "relayed by the kernel" if answer.kernel_relay.active else None,  # Up to 0.5.0.
    }


def _cluster_rows(answer: views.StatusView) -> dict[str, str | None]:
    others = dict(answer.members)
    alive = others.pop("alive", 0)
    rest = "".join(f", {count} {state}" for state, count in others.items() if count)
    return {
        "cluster": answer.cluster or "none (standalone node)",
        "members": f"{alive} alive{rest}",
        "duties given up": "\n".join(
            f"{name}: {', '.join(duties)}" for name, duties in answer.duties_given_up.items()
        ),
        "voters": ", ".join(
            f"{name} (witness)" if name in answer.witnesses else name for name in answer.voters
        ),
        "pins": f"{answer.pins:,}" + (" in the cluster" if answer.cluster else ""),
        "stick table": show.table_of(answer),
        "values": _values(answer.values),
    }


def _service_rows(answer: views.StatusView) -> dict[str, str | None]:
    return {
        **{f"listener {name}": bound for name, bound in answer.listeners.items()},
        "publish/subscribe": _pubsub(answer.pubsub),
        **_addresses(answer.addresses),
        "dns": _names(answer.dns),
        **_certificates(answer.certificates),
        "splits": "\n".join(
            f"{each.name}: {split_wording.summary(each)}" for each in answer.splits
        ),
        **_discovery(answer.discovery),
        **_kubernetes(answer.kubernetes),
    }


def _configuration(config: views.ConfigView) -> str:
    text = f"in force since {plain_text.moment(config.loaded_at)}"
    pushed = config.pushed
    if pushed is None:
        return text
    return f"{text}; push {pushed.number} was by {pushed.by}, {plain_text.moment(pushed.at)}"


def _addresses(addresses: Mapping[str, views.FloatingAddressView]) -> dict[str, str]:
    return {
        f"address {address}": (f"at {known.holder}" if known.holder else "at no node")
        + (f" since {plain_text.moment(known.since)}" if known.since else "")
        + (f", because {known.why}" if known.why else "")
        + (f"; another machine has it too: {known.also_at}" if known.also_at else "")
        + (f"; this node cannot take it: {known.why_not}" if known.why_not else "")
        for address, known in addresses.items()
    }


def _names(dns: views.DnsView | None) -> str | None:
    """Describe the DNS names that the node answers for, if any, and their addresses."""
    if dns is None:
        return None
    answers = ", ".join(dns.answers) or "no address, because no node is serving"
    return f"{', '.join(dns.names)}: {answers}"


def _discovery(pools: Mapping[str, views.DiscoveryView]) -> dict[str, str]:
    """Describe the pools whose backends are discovered, and any failed look-up."""
    return {
        f"pool {name}": f"{found.backends} backends from {found.source}"
        + (f"; the last look-up was not used: {found.reason}" if found.reason else "")
        for name, found in pools.items()
    }


def _kubernetes(known: views.KubernetesView | None) -> dict[str, str]:
    """Describe the connection to Kubernetes, and the objects that are not wholly served."""
    if known is None:
        return {}
    served = "" if known.ingresses is None else f"; Ingress objects served: {known.ingresses:,}"
    state = f"may be outdated: {known.reason}" if known.reason else f"watching {known.api}"
    rows = {f"Ingress {name}": fault for name, fault in _faults_of_objects(known).items()}
    if api := known.gateway_api:
        served += f"; Gateways: {api.gateways:,}; their routes: {api.routes:,}"
        rows |= _faults_of_objects(api)
    return {"Kubernetes": state + served, **dict(sorted(rows.items()))}


def _faults_of_objects(known: views.KubernetesView | views.GatewayApiView) -> dict[str, str]:
    faults = {name: f"partly applied: {'; '.join(each)}" for name, each in known.notes.items()}
    return faults | {name: f"rejected: {reason}" for name, reason in known.rejected.items()}


def _certificates(certificates: Iterable[views.CertificateView]) -> dict[str, str]:
    """Describe the certificates that the cluster orders automatically."""
    rows = {}
    for each in certificates:
        ends = each.ends
        again = plain_text.moment(each.next_order)
        line = (
            f"valid until {plain_text.moment(ends)}"
            if ends
            else "none yet, clients see a self-signed or an earlier one"
        )
        names = each.names[:NAMES_SHOWN]
        more = len(each.names) - NAMES_SHOWN
        if each.ordered_by:
            line += f"; {each.ordered_by} is ordering one now"
        elif each.reason:
            line += f"; next attempt at {again}, or soon after `meshlb reload`"
        else:
            line += f"; the next one will be ordered at {again}"
        if each.reason:
            line += f"; failed for {', '.join(each.names)}: {each.reason}"
        rows[f"certificate {', '.join(names)}" + (f" and {more} more" if more > 0 else "")] = line
    return rows


def _earlier(processes: Iterable[views.EarlierProcessView]) -> dict[str, str]:
    """Describe the processes that still have connections from before an upgrade."""
    return {
        f"earlier process {each.pid}": (
            f"{each.connections:,} connection{'' if each.connections == 1 else 's'} left"
            f" since {each.since}, meshlb {each.version}"
        )
        for each in processes
    }


def _workers(workers: Sequence[views.WorkerView]) -> str | None:
    if not workers:
        return None
    accepting = sum(worker.accepting for worker in workers)
    clients = ", ".join(str(worker.connections + worker.tunnels) for worker in workers)
    text = f"{accepting} of {len(workers)} accepting; clients per worker: {clients}"
    restarts = sum(worker.restarts for worker in workers)
    return f"{text}; restarts: {restarts}" if restarts else text


def _pubsub(pubsub: views.PubsubView | None) -> str | None:
    if pubsub is None:
        return None
    counts = f"{pubsub.clients} clients with {pubsub.subscriptions} subscriptions"
    return f"{pubsub.address}, {counts} at this node"


def _values(values: views.ValuesView | None) -> str | None:
    """Describe the values that Redis clients have stored, if the node keeps any."""
    if values is None:
        return None
    room = f"{show.size(values.size_bytes)} of {show.size(values.room_bytes)}"
    voters = ", ".join(values.voters) or "none yet"
    text = f"{values.keys:,} in the cluster, {room}; voters: {voters}"
    if not values.written:
        return f"{text}; cannot be saved, so this node does not vote: {values.reason}"
    return text if values.in_sync else f"{text}; catching up"


@click.command()
@admin_options
def members(client: AdminClient, as_json: bool) -> None:
    """List the members of the cluster as this node sees them.

    Requests and CPU are averages over ten seconds. CPU includes the workers, and 100% is one core.
    """
    answer = client.ask("/v1/members", details="true")
    show_json(answer) if as_json else show.members(decode_each(views.MemberView, answer["members"]))


@click.command()
@admin_options
@pool_option
def pools(client: AdminClient, as_json: bool, pool: str | None) -> None:
    """List the pools and their backends, with the load of all nodes.

    Connections are requests in flight and tunnels. A `+` marks a figure that lacks a node.
    """
    answer = client.ask("/v1/pools")
    if pool is not None:
        known = {each["name"]: each for each in answer["pools"]}
        if pool not in known:
            there = ", ".join(known) or "none"
            raise CommandUsageError(f"there is no pool {pool!r}; the node has: {there}")
        answer = {**answer, "pools": [known[pool]]}
    if as_json:
        show_json(answer)
        return
    nodes = decode(views.CountedNodesView, answer["nodes"]) if "nodes" in answer else None
    show.pools(decode_each(views.PoolView, answer["pools"]), nodes)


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
        params["pool"], params["backend"] = the_backend(client, pool, backend)
    elif pool is not None:
        params["pool"] = pool
    answer = client.ask("/v1/pins", **params)
    show_json(answer) if as_json else show.pins(decode_each(views.PinView, answer["pins"]))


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
    cookie's value, a header's value, an address), or the hash that `meshlb pins`, the dashboard
    or the access log shows. `-` reads it from standard input, where no other user sees it. With
    --url, shows the listener, the route with its filters and pool, and if it uses the fast path.
    For a shared key, shows the connections at each node.
    At a forward proxy, KEY is 'CLIENT HOST:PORT', with an address or a user as CLIENT.
    For other listeners than HTTP, write tcp://HOST:PORT, udp://HOST:PORT or tls://NAME:PORT.
    """
    if key is None and url is None:
        raise CommandUsageError("name the KEY of a session, or a URL with --url, or both")
    if url is not None and "://" not in url and url.find("/") > 0:
        url = f"http://{url}"  # Routes are shown as HOST/PATH.
    if url is not None and not (as_json and key is not None):
        routes = client.ask("/v1/routes", url=url, client=address or "")
        if as_json:
            show_json(routes)
        else:
            show.routes(decode_each(views.RouteView, routes["routes"]))
    if key is None:
        return
    if pool is None and url is not None and not is_split(client, url):
        pool = the_pool_for(client, url)
        if pool == FORWARD and " " not in key:
            key += " " + ask_routes(client, url)[0].route
    answer = _explanation(client, pool, key)
    show_json(answer) if as_json else _show_explanation(decode(views.Explanation, answer))


def _show_explanation(answer: views.Explanation) -> None:
    copy = f"with a copy at {answer.backup}" if answer.backup else "without a backup"
    state = ", ".join(filter(None, (answer.backend_state, answer.reserve)))
    facts = {
        "backend": f"{answer.backend} ({state}) of pool {answer.pool}",
        "address": answer.endpoint,
        "recognised by": answer.rule or answer.by,
        "pinned by": f"{answer.made_by}, {plain_text.moment(answer.made_at)}",
        "moved": show.times(answer.epoch),
        "rank": RANKS.get(answer.rank, answer.rank),
        "expires in": f"{plain_text.duration(answer.expires_in_s)}, unless used",
        "kept by": f"{answer.home}, {copy}" if answer.home else None,
    }
    if not answer.made_by:
        facts["pinned by"] = None
        facts["rank"] = "none: only the cookie names the backend, until it comes back"
    show.facts(facts | _facts_of_room(answer.room) if answer.room else facts)
    for change in answer.history:
        plain_text.line(f"{plain_text.moment(change.at)}  {change.what}")


def _facts_of_room(room: views.RoomView) -> dict[str, str | None]:
    facts: dict[str, str | None] = {}
    for node, counts in room.connections.items():
        places = (f"{count} to {backend}" for backend, count in sorted(counts.items()))
        facts[f"connections at {node}"] = ", ".join(places) or "none"
    for node, why in room.missing.items():
        facts[f"connections at {node}"] = f"unknown: {why}"
    return facts


def _explanation(client: AdminClient, pool: str | None, key: str) -> Any:
    try:
        return client.ask("/v1/explain", pool=the_pool_of_key(client, pool, key), key=key)
    except NodeRefusedError as refusal:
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
    answer = client.ask("/v1/heals")
    if as_json:
        show_json(answer)
    elif healed := decode_each(views.HealedPartitionView, answer["heals"]):
        show.healed_partitions(healed, moves_max=None if shows_all else show.MOVES_SHOWN)
    else:
        status = ask_status(client)
        ago = plain_text.duration(status.uptime_s)
        plain_text.line(f"no partition has ended since {status.node} started, {ago} ago")
