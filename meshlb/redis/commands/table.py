"""The decorators with which each module declares its Redis commands.

For example, `@COMMANDS.plan("SET", 2, MANY)` declares SET with two or more arguments. `command` is
for commands without keys, `plan` for pure functions of keys (`keys.changes`), `ordered` for plans
whose steps depend on each other (RENAME), and `task` for commands that have to await (BLPOP).
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

from meshlb.records import dataclass
from meshlb.redis.clients.client import ClientState
from meshlb.redis.keys.changes import CommandPlan, on_several
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol.replies import Reply
from meshlb.redis.protocol.resp import Request

MANY: Final = 2**31

Run: TypeAlias = Callable[[ClientState, Request], Reply | Awaitable[Reply]]
"""Answers a request."""

Planner: TypeAlias = Callable[[Request], CommandPlan]
"""Returns the plan of a request; raises `CommandError` if the request is invalid."""

Task: TypeAlias = Callable[[ClientState, Keyspace, Request], Awaitable[Reply]]
"""Answers a request on keys that needs more than a plan; raises `CommandError`."""

F = TypeVar("F")


@dataclass(frozen=True, slots=True)
class Command:
    """The properties of a command; `run`, `plan` or `task` executes it."""

    arguments: range
    run: Run | None = None
    plan: Planner | None = None
    task: Task | None = None
    ordered: Planner | None = None
    """Returns the plan for use within a script, if that is not `plan`.

    Its steps run in order, and each may rely on those before.
    """
    no_auth: bool = False
    """Allowed before the client has given the password, as in Redis."""
    for_subscribers: bool = False
    """Allowed while the client has subscriptions in RESP2; see `ClientState.is_subscribed`."""
    is_queued: bool = True
    """Waits for EXEC if the client has sent MULTI."""
    is_last: bool = False
    """True for PUBLISH and SPUBLISH, which run after what other clients have already sent."""

    @property
    def needs_keys(self) -> bool:
        """Whether only a node with shared values has the command."""
        return self.run is None


class CommandTable(dict[str, Command]):
    """Commands by their names in capitals; `CLIENT|ID` is the command `CLIENT ID`."""

    def command(
        self, name: str, least: int = 0, most: int | None = None, **flags: bool
    ) -> Callable[[Run], Run]:
        """Declare a function that answers `name`; `flags` are those of `Command`."""
        return self._declaring("run", name, least, most, **flags)

    def plan(
        self, name: str, least: int = 0, most: int | None = None
    ) -> Callable[[Planner], Planner]:
        """Declare the planner of `name`."""
        return self._declaring("plan", name, least, most)

    def task(
        self,
        name: str,
        least: int = 0,
        most: int | None = None,
        *,
        is_queued: bool = True,
        ordered: Planner | None = None,
    ) -> Callable[[Task], Task]:
        """Declare an async function that answers `name`; `ordered` is its planner in scripts."""
        return self._declaring("task", name, least, most, is_queued=is_queued, ordered=ordered)

    def ordered(
        self, name: str, least: int = 0, most: int | None = None
    ) -> Callable[[Planner], Planner]:
        """Declare the planner of `name`, whose steps run in order and atomically."""

        def add(planner: Planner) -> Planner:
            async def run(arguments: Request, copy: Keyspace) -> Reply:
                return await copy.carry_out_at_once(planner(arguments))

            def plan(arguments: Request) -> CommandPlan:
                found = planner(arguments)
                if len(found.steps) == 1:
                    return found
                return on_several(found.keys, partial(run, arguments))

            self._declaring("plan", name, least, most, ordered=planner)(plan)
            return planner

        return add

    def _declaring(
        self, part: str, name: str, least: int, most: int | None, **others: Any
    ) -> Callable[[F], F]:
        """Return a decorator that stores its function in the `Command` field named `part`."""

        def add(work: F) -> F:
            others[part] = work
            self[name] = Command(range(least, (most or least) + 1), **others)
            return work

        return add
