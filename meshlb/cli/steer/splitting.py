"""The command `meshlb split`: shows and changes how routes split new sessions between pools."""

from collections.abc import Collection, Sequence

import click

from meshlb.cli import console, json_result, plain_text
from meshlb.cli.client import AdminClient, quote_path_segment
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.cli.inspect import split_wording
from meshlb.cli.options import admin_options
from meshlb.model import WEIGHT_MAX
from meshlb.monitoring.decoded_views import decode_each
from meshlb.text.digits import whole_number
from meshlb.text.terminal import legible
from meshlb.views import SplitView

ROUTES_NAMED_MAX = 3
"""The number of routes that are named for a split; the others are only counted."""


@click.command()
@admin_options
@click.option(
    "--move",
    "moves_sessions",
    is_flag=True,
    help="Also move the sessions of pools with weight 0, each at its next request.",
)
@click.option("--reset", is_flag=True, help="Return to the weights in the configuration.")
@click.argument("words", nargs=-1, metavar="[POOL=WEIGHT]...")
def split(
    client: AdminClient, as_json: bool, moves_sessions: bool, reset: bool, words: tuple[str, ...]
) -> None:
    """Show or change how routes split new sessions between pools.

    `meshlb split stable=50 canary=50` sets the weights of all routes that split between these
    pools, on all nodes. They last through restarts and reloads, until --reset. Sessions stay with
    their pool, unless you roll back with `meshlb split stable=100 canary=0 --move`.

    If there are several splits, --reset needs the names of the pools.

    If `meshlb push` or `meshlb reload` adds pools of weight 0 to a split, your weights carry over
    to the larger split. After a signal or a restart they do not.
    """
    if moves_sessions and (reset or not words):
        raise CommandUsageError("--move needs weights, such as `stable=100 canary=0`")
    weights = {} if reset else _parse_weights(words)
    splits = decode_each(SplitView, client.get("/v1/splits")["splits"])
    if reset:
        answer = client.send("DELETE", _path(_split_to_reset(splits, words)))
    elif weights:
        body = {"weights": weights, "move": moves_sessions}
        answer = client.send("PUT", _path(_split_to_change(splits, weights)), body=body)
    else:
        if as_json:
            json_result.add_fields({"splits": [split.json for split in splits]})
        else:
            _show(splits)
        return
    if as_json:
        json_result.add_fields(answer)
        return
    if changed := decode_each(SplitView, answer["splits"]):
        _show(changed)
    unacknowledged = plain_text.unacknowledged_suffix(answer)
    plain_text.print_line(
        f"split {answer['split']}: {'reset' if reset else 'changed'}{unacknowledged}"
    )


def _parse_weights(words: Sequence[str]) -> dict[str, int]:
    """Parse arguments of the form POOL=WEIGHT."""
    weights: dict[str, int] = {}
    for word in words:
        pool, _, text = word.partition("=")
        weight = whole_number(text, at_least=0, at_most=WEIGHT_MAX)
        if not pool or weight is None:
            raise CommandUsageError(
                f"expected POOL=WEIGHT with a weight from 0 to {WEIGHT_MAX}, such as canary=5, but"
                f" found {word!r}"
            )
        if pool in weights:
            raise CommandUsageError(f"expected one weight for each pool, but {pool} has two")
        weights[pool] = weight
    if weights and not any(weights.values()):
        raise CommandUsageError("expected a weight above 0 for at least one pool")
    return weights


def _split_to_change(splits: Sequence[SplitView], pools: Collection[str]) -> SplitView:
    """Return the split between exactly these pools: a weight means nothing without the others."""
    # A split without routes is no longer configured; only an operator's override of it is left.
    in_use = [split for split in splits if split.routes]
    for split in in_use:
        if _pools_of(split) == set(pools):
            return split
    # For the error message, prefer the splits that have at least one of these pools.
    similar = [split for split in in_use if not _pools_of(split).isdisjoint(pools)] or in_use
    known = "; ".join(dict.fromkeys(map(split_wording.weights, similar)))
    raise CommandUsageError(
        f"expected a weight for each pool of a split, but found {', '.join(pools)}; "
        + (f"the node has: {known}" if known else "no route of this node has `split`")
    )


def _split_to_reset(splits: Sequence[SplitView], words: Sequence[str]) -> SplitView:
    """Return the one split that `words` can mean: its name, or some of its pools."""
    if any("=" in word for word in words):
        raise CommandUsageError("--reset takes the names of pools, without weights")
    named = set(words)
    # Prefer an exact match to a split that has further pools, and then one that has an override.
    exact = [split for split in splits if named in (_pools_of(split), {split.name})]
    candidates = exact or [split for split in splits if named <= _pools_of(split)]
    candidates = [split for split in candidates if split.override] or candidates
    if len({split.name for split in candidates}) == 1:
        return candidates[0]
    known = ", ".join(dict.fromkeys(split.name for split in candidates or splits)) or "none"
    raise CommandUsageError(f"expected the pools of one split after --reset; the node has: {known}")


def _pools_of(split: SplitView) -> set[str]:
    return {pool.name for pool in split.pools}


def _path(split: SplitView) -> str:
    return f"/v1/splits/{quote_path_segment(split.name)}"


def _show(splits: Sequence[SplitView]) -> None:
    """Print a table for each split, with a row for each of its pools."""
    for split in splits:
        # A split without routes is no longer configured; only its override is left.
        if not split.routes:
            plain_text.print_line(f"split {split.name}: {split_wording.summary(split)}")
            continue
        title = legible(f"split {split.name}, at {_describe_routes(split.routes)}")
        # "#" marks a column of numbers, and "~" one whose text may wrap.
        columns = ("pool", "#new sessions here", "#weight", "#in file", "#pins in cluster", "~")
        table = console.TextTable(*columns, title=title)
        for pool in split.pools:
            # `pins` counts the pool's entries in the stick table.
            numbers = (pool.weight, pool.configured_weight, pool.pins)
            cells = (split_wording.percent(pool.share), *(f"{number:,}" for number in numbers))
            table.add_row(legible(pool.name), *cells, split_wording.remark(pool))
        console.show(table)
        if override := split.override:
            plain_text.print_line(
                f"set at {override.by}, {plain_text.format_time(override.at)}; --reset undoes that"
            )
    if not splits:
        plain_text.print_line("no route of this node has `split`")


def _describe_routes(routes: Sequence[str]) -> str:
    unnamed_count = len(routes) - ROUTES_NAMED_MAX
    return ", ".join(routes[:ROUTES_NAMED_MAX]) + (
        f" and {unnamed_count:,} more routes" if unnamed_count > 0 else ""
    )
