"""`meshlb block` and `meshlb unblock`, which refuse a client's address at all nodes for a time."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import click
from click.core import ParameterSource

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.cli.options import admin_options
from meshlb.config.values.kinds import parse_duration
from meshlb.core.access.blocks import BLOCK_S_MAX, blockable_network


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
@click.argument("addresses", nargs=-1, metavar="[ADDRESS]...")
def block(client: AdminClient, as_json: bool, duration: str, addresses: tuple[str, ...]) -> None:
    """Refuse the clients at each ADDRESS for a time, on all nodes.

    ADDRESS is an IP address, or a network such as 198.51.100.0/24. Its open connections end too.
    Without ADDRESS, list the blocks.
    """
    if addresses:
        body = {"addresses": _checked(addresses), "for_s": _seconds_of(duration)}
        answer = client.send("POST", "/v1/blocks", body=body)
    elif click.get_current_context().get_parameter_source("duration") is ParameterSource.DEFAULT:
        answer = client.get("/v1/blocks")
        for name in answer["cannot_enforce"] if answer["blocks"] else ():
            client.warn(f"{name} cannot enforce blocks, as its release is too old; upgrade it")
    else:
        raise CommandUsageError("--for needs an ADDRESS to block")
    if as_json:
        json_result.add_fields(answer)
        return
    suffix = plain_text.unacknowledged_suffix(answer)
    lines = [_describe_block(each) + suffix for each in answer["blocks"]]
    for line in lines or ["nothing is blocked"]:
        plain_text.print_line(line)


@click.command()
@admin_options
@click.argument("addresses", nargs=-1, required=True, metavar="ADDRESS...")
def unblock(client: AdminClient, as_json: bool, addresses: tuple[str, ...]) -> None:
    """Lift the block of each ADDRESS, on all nodes."""
    answer = client.send("POST", "/v1/blocks/lift", body={"addresses": _checked(addresses)})
    if as_json:
        json_result.add_fields(answer)
        return
    suffix = plain_text.unacknowledged_suffix(answer)
    for address in answer["lifted"]:
        plain_text.print_line(f"the block of {address} is lifted{suffix}")


def _describe_block(block: Mapping[str, Any]) -> str:
    return f"{block['address']} is blocked until {plain_text.format_time(block['until'])}"


def _checked(addresses: Sequence[str]) -> list[str]:
    try:
        return list(map(blockable_network, addresses))
    except ValueError as error:
        raise CommandUsageError(str(error)) from None


def _seconds_of(duration: str) -> int:
    try:
        for_s = parse_duration(duration)
    except ValueError as error:
        raise CommandUsageError(f"--for: {error}") from None
    if not 0 < for_s <= BLOCK_S_MAX:
        raise CommandUsageError(
            f"--for: expected 1s to {BLOCK_S_MAX // 86_400}d, found {duration}."
            " To refuse an address for longer, list it in `not_from`"
        )
    return math.ceil(for_s)
