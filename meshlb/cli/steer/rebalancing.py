"""`meshlb rebalance`: has a node spread long-lived connections evenly, and shows the progress.

The node leads the rebalance, in which the fuller nodes close connections so that their clients
reconnect elsewhere. In its responses, the field `websockets` counts connections of whichever kind
is being spread.
"""

import math
import time
from typing import Final

import click

from meshlb.cli import console, json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.options import admin_options
from meshlb.cli.steer.address_rebalancing import rebalance_addresses, rebalance_only_addresses
from meshlb.cli.steer.pool_rebalancing import rebalance_pool
from meshlb.core.load.rebalancing import (
    NOUNS,
    RATE_MAX,
    STEP_S,
    TOLERANCE,
    ConnectionKind,
    surplus_of,
)
from meshlb.model import NodeName
from meshlb.monitoring.decoded_views import decode
from meshlb.views import RebalanceView

PATH: Final = "/v1/rebalance"

REQUEST_TIMEOUT_S: Final = 30.0
"""The time-out of a request; the node may first wait for members that do not answer."""

PRINT_EVERY_S: Final = 2.0

KINDS: Final = tuple(kind.value for kind in ConnectionKind)

WITHIN_TOLERANCE_TEXT: Final = f"within {100 * TOLERANCE:.0f} % of even"


@click.command()
@admin_options
@click.option(
    "--kind",
    type=click.Choice(KINDS),
    help="The connections to spread; by default websockets. The others are closed without notice:"
    " TCP and TLS passthrough, CONNECT tunnels of forward proxies, or clients of the Redis port.",
)
@click.option("--pool", metavar="NAME", help="Spread the sessions of this pool over its backends.")
@click.option("--addresses", is_flag=True, help="Spread only the floating addresses.")
@click.option("--dry-run", is_flag=True, help="Show the plan, and close or move nothing.")
@click.option(
    "--rate",
    metavar="N",
    type=click.IntRange(1, RATE_MAX),
    help="The most connections to close, or sessions to move, in a second; by default"
    " cluster.rebalance.rate.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Leave out nodes that drain or are not ready. Use this only if no client can reach them.",
)
@click.option("--status", is_flag=True, help="Show the running rebalance, or the last one.")
@click.option("--stop", is_flag=True, help="Stop the running rebalance, whichever node leads it.")
def rebalance(
    client: AdminClient,
    as_json: bool,
    kind: str | None,
    pool: str | None,
    addresses: bool,
    dry_run: bool,
    rate: int | None,
    force: bool,
    status: bool,
    stop: bool,
) -> None:
    """Spread connections over the nodes, or sessions over backends.

    First the floating addresses are evened out, which ends the connections of those that move.

    Then the fuller nodes close their surplus: WebSockets with code 1012, which asks clients to
    reconnect. Each session keeps its backend. This repeats until all nodes are within 10 % of even,
    or until it is clear that clients do not come back or do not spread. Ctrl-C stops it.

    Connections stay if their backend is down, in maintenance or removed, or never pauses. So do
    Redis subscribers and transactions. The exit code is 1 if the rebalance gives up, which it also
    does when a node drains, joins, leaves or is upgraded.

    With --pool, just enough sessions move from the fuller backends to the emptier ones, by weight
    and with their connections and UDP flows. They lose what their server keeps in memory, such as
    NetFlow's templates. Ids that a server has issued stay. Ctrl-C stops it.
    """
    if pool is not None:
        if addresses or kind or force or status or stop:
            raise CommandUsageError("--pool can only be combined with --dry-run and --rate")
        rebalance_pool(client, pool, rate=rate, is_dry_run=dry_run, as_json=as_json)
        return
    if addresses:
        if kind or rate or force or status or stop:
            raise CommandUsageError("--addresses can only be combined with --dry-run")
        rebalance_only_addresses(client, is_dry_run=dry_run, as_json=as_json)
        return
    has_start_options = bool(kind or dry_run or rate or force)
    if status + stop + has_start_options > 1:  # The three modes exclude each other.
        raise CommandUsageError("--status and --stop cannot be combined with other options")
    if status or stop:
        view = _send(client, "DELETE" if stop else "GET")
    else:
        body: dict[str, object] = {"rate": rate, "force": force, "dry_run": dry_run}
        if kind is not None:
            body["kind"] = kind
        # Clients cannot reconnect to a node without an address, so the addresses go first.
        spread = rebalance_addresses(client, is_dry_run=True, is_quiet=as_json or not dry_run)
        if not dry_run and spread is not None and spread.giver is not None:
            # A dry run has the same refusals, which must come before any connection is ended.
            _send(client, "POST", {**body, "dry_run": True})
            rebalance_addresses(client, is_dry_run=False, is_quiet=as_json)
        try:
            view = _send(client, "POST", body)
            view = _poll_until_ended(client, view, is_quiet=as_json)
        except KeyboardInterrupt:
            # The rebalance runs in the node, so it would go on without this command.
            if not dry_run:
                _show(_send(client, "DELETE"), as_json=as_json)
            raise
    has_succeeded = status or stop or view.state in ("planned", "even")
    _show(view, as_json=as_json, has_summary=has_succeeded)
    if not has_succeeded:
        raise NodeRefusedError(_summary(view))


def _send(client: AdminClient, method: str, body: dict[str, object] | None = None) -> RebalanceView:
    answer = client.send(method, PATH, body=body, timeout_s=REQUEST_TIMEOUT_S)
    # All fields have defaults, so any JSON would decode. Reading "state" explicitly raises an error
    # if the response is not from meshlb.
    return decode(RebalanceView, {**answer, "state": answer["state"]})


def _poll_until_ended(client: AdminClient, view: RebalanceView, *, is_quiet: bool) -> RebalanceView:
    """Print the progress of a rebalance until it has ended, and return its last state."""
    last_printed = ""
    printed_at = -math.inf
    while view.state == "running":
        counts = ", ".join(f"{node.name} {node.websockets:,}" for node in view.nodes)
        text = f"{_describe_closed(view)}: {counts}"
        if not is_quiet and text != last_printed and time.monotonic() >= printed_at + PRINT_EVERY_S:
            plain_text.print_line(text)
            last_printed = text
            printed_at = time.monotonic()
        time.sleep(STEP_S)
        view = _send(client, "GET")
    if view.state == "none":
        raise NodeRefusedError("the rebalance has ended, as its node was restarted or upgraded")
    return view


def _show(view: RebalanceView, *, as_json: bool, has_summary: bool = True) -> None:
    if as_json:
        json_result.add_fields(view.json)
        return
    if view.nodes:
        table = console.TextTable("node", "#before", f"#{_connection_noun(view)}", "#surplus")
        for node in view.nodes:
            numbers = (f"{number:,}" for number in (node.before, node.websockets, node.surplus))
            table.add_row(node.name, *numbers)
        console.show(table)
    for name, reason in view.left_out.items():
        plain_text.print_line(f"{name} does not take part: {reason}")
    # Point out other kinds of connections that are uneven too.
    for kind, counts in view.others.items():
        if surplus_of({NodeName(name): count for name, count in counts.items()}):
            counts_by_node = ", ".join(f"{name} {count:,}" for name, count in counts.items())
            advice = f"`--kind {kind}` spreads them" if kind in KINDS else "no rebalance moves them"
            plain_text.print_line(
                f"{NOUNS.get(kind, kind)} are uneven and stay ({counts_by_node}); {advice}"
            )
    if has_summary:
        plain_text.print_line(_summary(view))


def _connection_noun(view: RebalanceView) -> str:
    """Return what to call the connections that are being spread, such as "WebSockets"."""
    return NOUNS.get(view.kind, "connections")


def _describe_closed(view: RebalanceView) -> str:
    of_expected = f" of about {view.expected:,}" if view.closed < view.expected else ""
    return f"closed {view.closed:,}{of_expected}"


def _summary(view: RebalanceView) -> str:
    closed = view.closed
    expected = view.expected
    noun = _connection_noun(view)
    match view.state:
        case "none":
            return "this node knows of no rebalance"
        case "planned" if expected:
            min_time = plain_text.format_duration(math.ceil(expected / view.rate))
            return (
                f"would close about {expected:,} {noun} in {min_time} or more, as clients come"
                " back to any node; nothing was closed"
            )
        case "planned" | "even" if not closed:
            return (
                f"counting only {noun}, the nodes are {WITHIN_TOLERANCE_TEXT}; nothing was closed"
            )
        case "even":
            return f"the nodes are {WITHIN_TOLERANCE_TEXT}, after {closed:,} {noun} were closed"
        case "running":
            kind = "an automatic" if view.automatic else "a"
            return f"{view.leader} leads {kind} rebalance, and has {_describe_closed(view)}"
        case "stopped":
            return f"stopped {view.reason}, after {closed:,} {noun} were closed"
    return f"not rebalanced: {view.reason}"
