"""`meshlb rebalance --pool`: moves sessions to a pool's emptier backends, one step at a time.

The node computes a plan: how many sessions each backend has to gain or lose. This command then
requests the moves in small steps, and so controls their rate.
"""

import math
import time
from collections.abc import Iterator
from dataclasses import asdict
from typing import Final

from meshlb.cli import console, json_result, plain_text
from meshlb.cli.client import AdminClient, quote_path_segment
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.monitoring.decoded_views import decode
from meshlb.views import PoolBalanceView, PoolStepView

REQUEST_TIMEOUT_S: Final = 300.0
"""The time-out of a request; to answer, the node may have to read millions of sessions."""

STEPS_PER_S: Final = 4
PRINT_EVERY_S: Final = 2.0

LOSS_WARNING: Final = (
    "a moved session loses what its server keeps in memory, such as a login or NetFlow's"
    " templates, and its connections are closed"
)


def rebalance_pool(
    client: AdminClient, pool: str, *, rate: int | None, is_dry_run: bool, as_json: bool
) -> None:
    """Plan the moves, make them unless `is_dry_run`, and print the result.

    `rate` is the number of sessions to move in a second; None uses the configured rate.
    """
    path = f"/v1/pools/{quote_path_segment(pool)}/rebalance"
    plan = _ask_for_plan(client, path)
    rate = rate or plan.rate
    planned = sum(change for change in plan.changes.values() if change > 0)
    print_line = (lambda _: None) if as_json else plain_text.print_line
    if not as_json:
        _show_plan(plan)
    moved = 0
    if not planned:
        # With `hashes`, a key may move only to the backend that its hash selects.
        limit = "their keys' hashes allow" if plan.hashes else "possible"
        print_line(f"the sessions that may move are as even as {limit}; nothing was moved")
    elif is_dry_run:
        min_time = plain_text.format_duration(math.ceil(planned / rate))
        print_line(
            f"would move {planned:,} of the sessions in {min_time} or more; nothing was moved"
        )
    else:
        printed_at = time.monotonic()
        try:
            for count in _move_in_steps(client, path, plan, rate):
                moved += count
                if time.monotonic() >= printed_at + PRINT_EVERY_S:
                    print_line(f"moving: {moved:,} of {planned:,}")
                    printed_at = time.monotonic()
        finally:
            print_line(f"moved {moved:,} of {planned:,} sessions")
    if as_json:
        json_result.add_fields({**asdict(plan), "rate": rate, "moved": moved})
    # A shortfall is an error only if a fresh plan still has sessions to move.
    if moved < planned and not is_dry_run and any(_ask_for_plan(client, path).changes.values()):
        raise NodeRefusedError(f"pool {pool} is not even yet; repeat the command")


def _ask_for_plan(client: AdminClient, path: str) -> PoolBalanceView:
    return decode(PoolBalanceView, client.send("GET", path, timeout_s=REQUEST_TIMEOUT_S))


def _show_plan(plan: PoolBalanceView) -> None:
    table = console.TextTable("backend", "#sessions", "#planned")
    for name, count in plan.sessions.items():
        table.add_row(name, f"{count:,}", f"{count + plan.changes[name]:,}")
    console.show(table)
    if plan.issued:
        plain_text.print_line(
            f"pins that stay, as a server may have issued their ids: {plan.issued:,}"
        )
    if any(plan.changes.values()):
        plain_text.print_line(LOSS_WARNING)


def _move_in_steps(
    client: AdminClient, path: str, plan: PoolBalanceView, rate: int
) -> Iterator[int]:
    """Yield how many sessions each step has moved."""
    sessions_per_step = math.ceil(rate / STEPS_PER_S)
    # Each response has the rest of the plan, and a cursor (`after`) that is empty at the end.
    step = PoolStepView(moved=0, changes=plan.changes, after="")
    while True:
        next_at = time.monotonic() + sessions_per_step / rate
        body = {"changes": step.changes, "after": step.after, "limit": sessions_per_step}
        step = decode(
            PoolStepView, client.send("POST", path, body=body, timeout_s=REQUEST_TIMEOUT_S)
        )
        yield step.moved
        if not step.after:
            return
        time.sleep(max(0.0, next_at - time.monotonic()))
