"""`meshlb mute` and `meshlb unmute`, which keep known findings from raising alarms.

A finding is a problem that `meshlb status` reports, such as backends that are down.
"""

import math
import re
from collections.abc import Mapping
from typing import Any

import click

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.cli.options import admin_options
from meshlb.config.values.kinds import parse_duration


@click.command()
@admin_options
@click.option(
    "--for",
    "duration",
    default="1h",
    show_default=True,
    metavar="DURATION",
    help="How long, such as 30m, 4h or 7d; at most 90d.",
)
@click.argument("finding", required=False)
def mute(client: AdminClient, as_json: bool, duration: str, finding: str | None) -> None:
    """Mute a FINDING for a time, on all nodes.

    FINDING is an id that `meshlb status --all` shows, or a kind such as backends_down. A muted
    finding is still listed, but raises no alarm. Without FINDING, list the mutes.
    """
    try:
        for_s = math.ceil(parse_duration(duration))
    except ValueError as error:
        raise CommandUsageError(f"--for: {error}") from None
    if finding is None:
        answer = client.send("GET", "/v1/mutes")
        lines = list(map(_describe_mute, answer["mutes"])) or ["nothing is muted"]
    else:
        answer = client.send("PUT", _mute_path(finding), body={"for_s": for_s})
        matching = f"; matching findings now: {answer['findings']:,}"
        lines = [_describe_mute(answer) + matching + plain_text.unacknowledged_suffix(answer)]
    if as_json:
        json_result.add_fields(answer)
        return
    for line in lines:
        plain_text.print_line(line)


@click.command()
@admin_options
@click.argument("finding")
def unmute(client: AdminClient, as_json: bool, finding: str) -> None:
    """End the mute of a FINDING or a kind, on all nodes."""
    answer = client.send("DELETE", _mute_path(finding))
    if as_json:
        json_result.add_fields(answer)
        return
    still_muted = (
        f"; still muted: {', '.join(answer['still_muted'])}" if answer["still_muted"] else ""
    )
    plain_text.print_line(
        f"the mute of {answer['target']} has ended{still_muted}"
        f"{plain_text.unacknowledged_suffix(answer)}"
    )


def _describe_mute(mute: Mapping[str, Any]) -> str:
    return f"{mute['target']} is muted until {plain_text.format_time(mute['until'])}"


def _mute_path(finding: str) -> str:
    # `meshlb status` shows an id in brackets, and a kind with spaces, so accept these forms too.
    target = finding.strip("[]").replace(" ", "_")
    if not re.fullmatch(r"[a-z0-9_-]{1,100}", target):
        raise CommandUsageError(
            f"expected an id that `meshlb status` shows in brackets, or a kind; found {finding!r}"
        )
    return f"/v1/mutes/{target}"
