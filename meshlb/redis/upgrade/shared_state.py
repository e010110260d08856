"""Hands the cached Lua scripts and the counters over to a node's next process, in a hot upgrade.

Redis keeps both until it restarts, and a client whose connection stays open relies on that. All
clients share this state; `client_handover` handles the state of each single client.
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
        "rebalanced": counters.rebalanced,
    }


def restore(counters: RedisCounters, state: dict[str, Any]) -> None:
    """Continue with the state of the previous process, before any client is served."""
    SCRIPTS.restore(state["scripts"])
    counters.started_at = state["started_at"]
    counters.connections = state["connections"]
    counters.commands = state["commands"]
    counters.rebalanced = state["rebalanced"]
