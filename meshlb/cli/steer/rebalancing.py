"""`meshlb rebalance`: has a node spread long-lived connections evenly, and shows the progress."""

import math
import time
from typing import Final

import click

from meshlb.cli import console, plain_text
from meshlb.cli.client import AdminClient, show_json
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.options import admin_options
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

ANSWER_S_MAX: Final = 30.0
"""The time-out of a request, for which the node may wait for silent members."""

PRINT_EVERY_S: Final = 2.0

KINDS: Final = tuple(kind.value for kind in ConnectionKind)

EVEN: Final = f"within {100 * TOLERANCE:.0f} % of even"


@click.command()
@admin_options
@click.option(
    "--kind",
    type=click.Choice(KINDS),
    help="The connections to spread; by default websockets. The others are closed without notice:"
    " TCP and TLS passthrough, CONNECT tunnels of forward proxies, or clients of the Redis port.",
)
@click.option("--pool", metavar="NAME", help="Spread the sessions of this pool over its backends.")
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
    dry_run: bool,
    rate: int | None,
    force: bool,
    status: bool,
    stop: bool,
) -> None:
    """Spread connections over the nodes, or sessions over backends.

    The fuller nodes close their surplus: WebSockets with code 1012, which asks clients to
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
        if kind or force or status or stop:
            raise CommandUsageError("--pool can only be combined with --dry-run and --rate")
        rebalance_pool(client, pool, rate=rate, is_dry_run=dry_run, as_json=as_json)
        return
    if status + stop + bool(kind or dry_run or rate or force) > 1:
        raise CommandUsageError("--status and --stop cannot be combined with other options")
    if status or stop:
        state = _send(client, "DELETE" if stop else "GET")
    else:
        body: dict[str, object] = {"rate": rate, "force": force, "dry_run": dry_run}
        if kind not in (None, ConnectionKind.WEBSOCKETS):  # Releases up to 0.3.2 refuse the key.
            body["kind"] = kind
        try:
            state = _send(client, "POST", body)
            state = _follow(client, state, is_quiet=as_json)
        except KeyboardInterrupt:
            if not dry_run:
                _show(_send(client, "DELETE"), as_json=as_json)
            raise
    is_as_asked = status or stop or state.state in ("planned", "even")
    _show(state, as_json=as_json, has_summary=is_as_asked)
    if not is_as_asked:
        raise NodeRefusedError(_summary(state))


def _send(client: AdminClient, method: str, body: dict[str, object] | None = None) -> RebalanceView:
    try:
        answer = client.send(method, PATH, body=body, timeout_s=ANSWER_S_MAX)
    except NodeRefusedError as refusal:
        if refusal.code == "bad_request" and body and "kind" in body:
            message = "this node's release can rebalance only WebSockets; ask a newer node"
            raise NodeRefusedError(message) from None
        if refusal.code != "not_found":
            raise
        raise NodeRefusedError("this node's release cannot rebalance; ask a newer node") from None
    # All fields have defaults, so read `state` explicitly: that fails if the peer is not meshlb.
    return decode(RebalanceView, {**answer, "state": answer["state"]})


def _follow(client: AdminClient, state: RebalanceView, *, is_quiet: bool) -> RebalanceView:
    """Print the progress of a rebalance until it has ended, and return its last state."""
    printed = ""
    printed_at = -math.inf
    while state.state == "running":
        counts = ", ".join(f"{node.name} {node.websockets:,}" for node in state.nodes)
        text = f"{_closed(state)}: {counts}"
        if not is_quiet and text != printed and time.monotonic() >= printed_at + PRINT_EVERY_S:
            plain_text.line(text)
            printed = text
            printed_at = time.monotonic()
        time.sleep(STEP_S)
        state = _send(client, "GET")
    if state.state == "none":
        raise NodeRefusedError("the rebalance has ended, as its node was restarted or upgraded")
    return state


def _show(state: RebalanceView, *, as_json: bool, has_summary: bool = True) -> None:
    if as_json:
        show_json(state.json)
        return
    if state.nodes:
        table = console.TextTable("node", "#before", f"#{_noun(state)}", "#surplus")
        for node in state.nodes:
            numbers = (f"{each:,}" for each in (node.before, node.websockets, node.surplus))
            table.add_row(node.name, *numbers)
        console.show(table)
    for name, reason in state.left_out.items():
        plain_text.line(f"{name} does not take part: {reason}")
    for kind, counts in state.others.items():
        if surplus_of({NodeName(name): count for name, count in counts.items()}):
            numbers_at = ", ".join(f"{name} {count:,}" for name, count in counts.items())
            advice = f"`--kind {kind}` spreads them" if kind in KINDS else "no rebalance moves them"
            plain_text.line(f"{NOUNS.get(kind, kind)} are uneven and stay ({numbers_at}); {advice}")
    if has_summary:
        plain_text.line(_summary(state))


def _noun(state: RebalanceView) -> str:
    return NOUNS.get(state.kind, "connections")


def _closed(state: RebalanceView) -> str:
    more = f" of about {state.expected:,}" if state.closed < state.expected else ""
    return f"closed {state.closed:,}{more}"


def _summary(state: RebalanceView) -> str:
    closed = state.closed
    expected = state.expected
    noun = _noun(state)
    match state.state:
        case "none":
            return "this node knows of no rebalance"
        case "planned" if expected:
            least = plain_text.duration(math.ceil(expected / state.rate))
            return (
                f"would close about {expected:,} {noun} in {least} or more, as clients come"
                " back to any node; nothing was closed"
            )
        case "planned" | "even" if not closed:
            return f"counting only {noun}, the nodes are {EVEN}; nothing was closed"
        case "even":
            return f"the nodes are {EVEN}, after {closed:,} {noun} were closed"
        case "running":
            kind = "an automatic" if state.automatic else "a"
            return f"{state.leader} leads {kind} rebalance, and has {_closed(state)}"
        case "stopped":
            return f"stopped {state.reason}, after {closed:,} {noun} were closed"
    return f"not rebalanced: {state.reason}"
