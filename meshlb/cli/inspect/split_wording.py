"""Formats a split's weights and shares for `meshlb split`, `status` and `explain`.

A split is a route's division of new sessions between several pools, as for a canary release.
"""

from meshlb.views import SplitPoolView, SplitView


def summary(split: SplitView) -> str:
    """Return the shares of a split in one line."""
    if not split.routes:  # The weights that an operator has set have outlived their route.
        return (
            f"no route has it any more, but a new one would get {weights(split)};"
            f" run `meshlb split --reset {split.name}`"
        )
    text = ", ".join(
        f"{pool.name} {percent(pool.share)}" + (f" ({why})" if (why := remark(pool)) else "")
        for pool in split.pools
    )
    # `override` says at which node an operator has set the weights.
    return f"{text}; set at {split.override.by}" if split.override else text


def weights(split: SplitView) -> str:
    """Return the current weights as arguments of `meshlb split`: "stable=95 canary=5"."""
    return " ".join(f"{pool.name}={pool.weight}" for pool in split.pools)


def percent(share: float) -> str:
    """Format a share between 0 and 1 as a percentage, to a tenth of a percent."""
    return f"{share * 100:.1f}".removesuffix(".0") + " %"


def remark(pool: SplitPoolView) -> str:
    """Return what is unusual about a pool of a split; empty if nothing is."""
    # `meshlb split --move` has left it with weight 0.
    if pool.moves_sessions:
        return "its sessions move"
    return "" if pool.is_available else "no backend takes new sessions"
