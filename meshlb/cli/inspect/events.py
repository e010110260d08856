"""`meshlb events`: what has happened at one node or at all, lately or between two times."""

from datetime import UTC, datetime
from typing import Final

import click
from rich.text import Text

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.console import console
from meshlb.cli.exit_codes import IncompleteChangeError, echo, print_error
from meshlb.cli.inspect.health import event_line
from meshlb.cli.inspect.periods import EXAMPLES, Period, parse_period
from meshlb.cli.options import admin_options
from meshlb.cli.queries import fetch_members
from meshlb.monitoring.decoded_views import decode
from meshlb.text.name_lists import shortened_list
from meshlb.views import MOVES_SUBJECT, EventsView

LIMIT_DEFAULT: Final = 100
LIMIT_MAX: Final = 1_000
"""The most events that the admin API lists, which is the default for a period."""


@click.command()
@admin_options
@click.option("--since", metavar="TIME", help=f"Begin at this time, such as {EXAMPLES}.")
@click.option("--until", metavar="TIME", help="End with this day, minute or second.")
@click.option(
    "--all-nodes/--this-node",
    default=None,
    help="Whose events to show; by default those of all nodes if a time is given.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, LIMIT_MAX),
    help=f"Show at most this many of the latest events; by default {LIMIT_DEFAULT}, or"
    f" {LIMIT_MAX:,} with --since.",
)
@click.argument("text", default="")
def events(
    client: AdminClient,
    as_json: bool,
    since: str | None,
    until: str | None,
    all_nodes: bool | None,
    limit: int | None,
    text: str,
) -> None:
    """List what has happened lately, or between two times.

    The list has members, backends, moves of sessions, pushes, upgrades, operators' overrides and
    the warnings of the log, oldest first. With TEXT, it has only events that contain this text, or
    have this subject: member, backend, session, configuration, upgrade, operator, order, finding,
    certificate or node.

    A TIME is in UTC, unless it ends in `local`, an offset such as +01:00, or a zone such as
    Europe/Paris. The exit code is 4 if the list is incomplete, as when a node does not answer.
    """
    period = parse_period(since, until, datetime.now(UTC))
    if all_nodes is None:
        all_nodes = any(period)
    default_limit = LIMIT_DEFAULT if period.since is None else LIMIT_MAX
    found = _fetch(client, period, all_nodes=all_nodes, limit=limit or default_limit, match=text)

    if as_json:
        json_result.add_fields({**found.json, "events": [event.json for event in found.events]})
    else:
        _show(found, period, text, with_nodes=all_nodes and len(found.nodes) + len(found.gaps) > 1)
        has_moves = any(event.subject == MOVES_SUBJECT for event in found.events)
        if has_moves and not all_nodes and len(fetch_members(client)) > 1:
            print_error("each node counts the sessions that it has moved; --all-nodes adds them up")

    # The losses come last, where they are seen.
    for gap in sorted(found.gaps, key=lambda gap: gap.is_loss):
        print_error(gap.text)
    # An operator who has set --limit, or no start, has asked for the latest events only.
    is_cut = found.has_earlier and period.since is not None
    if is_cut:
        print_error("the period has more events; to see the earlier ones, give an earlier --until")
    if any(gap.is_loss for gap in found.gaps) or (is_cut and limit is None):
        raise IncompleteChangeError("the list is incomplete")


def _fetch(
    client: AdminClient, period: Period, *, all_nodes: bool, limit: int, match: str
) -> EventsView:
    """Return the node's list."""
    query = {name: at.isoformat() for name, at in period._asdict().items() if at is not None}
    if all_nodes:
        query["scope"] = "cluster"
    response = client.get("/v1/events", limit=str(limit), match=match, **query)
    return decode(EventsView, response)


def _show(found: EventsView, period: Period, text: str, *, with_nodes: bool) -> None:
    if any(period):
        # The heading goes to stderr, so that each line on stdout is an event.
        echo(_heading(found, period), err=True)
    if not found.events:
        if any(period):
            plain_text.print_line(f"no event contains {text!r}" if text else "no events")
        else:
            plain_text.print_line(f"no recent event contains {text!r}" if text else "no events yet")
        return

    lines = [event_line(event) for event in found.events]
    if with_nodes:
        for line, event in zip(lines, found.events, strict=True):
            line.append(f"  [{shortened_list(event.nodes)}]", "dim")
    console().print(Text("\n").join(lines), soft_wrap=True)


def _heading(found: EventsView, period: Period) -> str:
    """Say how the times were understood, also by this machine's clock if that is not in UTC."""
    ends = {word: at for word, at in period._asdict().items() if at is not None}
    in_utc = " ".join(f"{word} {at:%Y-%m-%d %H:%M:%S} UTC" for word, at in ends.items())
    heading = f"Events of {shortened_list(found.nodes)} {in_utc}"
    if datetime.now().astimezone().utcoffset():
        local = " ".join(f"{word} {at.astimezone():%H:%M %Z}" for word, at in ends.items())
        heading += f" ({local}; write '03:10 local' for a time in that zone)"
    return heading
