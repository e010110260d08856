"""Tells the operator of two nodes which one their Redis clients and rooms cannot do without."""


def describe_casting_vote(node: str) -> str:
    """Return what happens to Redis clients if `node` is lost, and how to avoid that."""
    return (
        f"if {node} crashes or loses power, Redis clients wait until it is back or forgotten."
        ' A witness or a third node avoids that; so does `mode = "available"`, which can lose'
        " writes"
    )


def describe_rooms_of_pair(node: str) -> str | None:
    """Return what happens to rooms if `node` is lost; None if `node` is empty."""
    if not node:
        return None
    return (
        f"if {node} and a backend are lost together, the other node refuses rooms, unless the"
        " network proves that machine to be off. A witness or a third node avoids that; so does"
        ' `mode = "available"`, which can split a room'
    )
