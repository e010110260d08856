"""Tells the operator of two nodes which one their Redis clients cannot do without."""


def describe_casting_vote(node: str) -> str:
    """Return what happens to Redis clients if `node` is lost, and how to avoid that."""
    return (
        f"if {node} crashes or loses power, Redis clients wait until it is back or forgotten."
        ' A witness or a third node avoids that; so does `mode = "available"`, which can lose'
        " writes"
    )
