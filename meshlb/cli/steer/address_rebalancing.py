"""The part of `meshlb rebalance` that evens out the floating addresses.

The nodes move addresses only while this command repeats its request. So nothing goes on after
Ctrl-C, except a move that has begun to disconnect its clients.
"""

import time
from typing import Final

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.monitoring.decoded_views import decode
from meshlb.views import AddressSpreadView

PATH: Final = "/v1/addresses/rebalance"

REPEAT_S: Final = 1.0
"""How often the request is repeated; well below `core.addresses.holder.REBALANCE_VALID_S`."""


def rebalance_only_addresses(client: AdminClient, *, is_dry_run: bool, as_json: bool) -> None:
    """Carry out `meshlb rebalance --addresses`."""
    spread = rebalance_addresses(client, is_dry_run=is_dry_run, is_quiet=as_json)
    if spread is None:
        raise NodeRefusedError("this node's release cannot rebalance addresses; ask a newer node")
    if not spread.holders:
        raise NodeRefusedError("this node has no floating addresses; see `cluster.addresses`")
    if as_json:
        json_result.add_fields(spread.json)
    elif spread.giver is None:
        plain_text.print_line("the floating addresses are even among the nodes that can hold them")


def rebalance_addresses(
    client: AdminClient, *, is_dry_run: bool, is_quiet: bool
) -> AddressSpreadView | None:
    """Move addresses until they are even; return their spread, or None if the node is too old.

    Raises:
        NodeRefusedError: an address does not move.
    """
    try:
        spread = decode(AddressSpreadView, client.get(PATH))
    except NodeRefusedError as refusal:
        if refusal.code == "not_found":  # Releases up to 0.10.0 even the addresses out unasked.
            return None
        raise
    if not spread.holders:
        return spread
    if is_dry_run:
        if spread.giver is not None and not is_quiet:
            plain_text.print_line(
                f"{spread.giver} would hand over a floating address, and end its connections"
            )
        return spread

    # Each address needs at most one move. More show that they return to the node that gave them up.
    for _ in spread.holders:
        if spread.giver is None:
            break
        before = spread
        spread = _move_one(client, before)
        for address, holder in spread.holders.items():
            if holder != before.holders.get(address) and not is_quiet:
                plain_text.print_line(f"{address} has moved to {holder}")
    if spread.giver is not None:
        raise _uneven_error(spread)
    return spread


def _move_one(client: AdminClient, before: AddressSpreadView) -> AddressSpreadView:
    """Repeat the request until an address is at another node, and return the new spread."""
    held = [address for address, holder in before.holders.items() if holder is not None]
    deadline = time.monotonic() + before.move_s_max
    while time.monotonic() < deadline:
        spread = decode(AddressSpreadView, client.send("POST", PATH))
        is_under_way = any(spread.holders.get(address) is None for address in held)
        if not is_under_way and (spread.giver is None or spread.holders != before.holders):
            return spread
        time.sleep(REPEAT_S)
    raise _uneven_error(before)


def _uneven_error(spread: AddressSpreadView) -> NodeRefusedError:
    return NodeRefusedError(
        f"not rebalanced: expected a floating address to move from {spread.giver} to a node with"
        " fewer, but none has; see `meshlb status` at both nodes"
    )
