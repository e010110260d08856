"""Passes what all Redis clients of a node share to its next process: scripts and counters.

Redis keeps both until it restarts, and a client whose connection stays open relies on that.
`client_handover` has the state of each client.
"""

from typing import Any

from meshlb.counters import RedisCounters
from meshlb.redis.commands.scripting import SCRIPTS


def state_of(counters: RedisCounters) -> dict[str, Any]:
    """Return the state for the next process, once no client is served any more."""
    return {
        "scripts": SCRIPTS.state(),
        "started_at": counters.started_at,
        "connections": counters.connections,
        "commands": counters.commands,
        # Running nodes up to 0.3.1 import this file once it is installed, and lack this counter.
        "rebalanced": getattr(counters, "rebalanced", 0),
    }


def restore(counters: RedisCounters, state: dict[str, Any]) -> None:
    """Continue with the state of the previous process, before any client is served."""
    SCRIPTS.restore(state["scripts"])
    counters.started_at = state["started_at"]
    counters.connections, counters.commands = state["connections"], state["commands"]
    counters.rebalanced = state.get("rebalanced", 0)  # Releases up to 0.3.2 lack it.
