"""Says what a majority is: more than half, so that any two majorities have a member in common."""


def majority_of(total: int) -> int:
    """Return the size of the smallest majority among `total` members."""
    return total // 2 + 1
