"""The decorators with which each module declares its Redis commands.

For example, `@COMMANDS.plan("SET", 2, MANY)` declares SET with two or more arguments.

Most commands on keys are implemented by a planner: a function that parses the arguments and returns
a `CommandPlan`. That plan consists of steps, each a pure function of what one key holds (see
`keys.changes`). There are four decorators:

- `command`: a command that uses no keys, such as PING.
- `plan`: a planner with one step, as for GET; or with steps that all read or all delete, as for
  MGET and DEL.
- `atomic_plan`: a planner whose steps have to run in order and atomically, as for RENAME.
- `task`: an async function, for a command that has to await something, such as BLPOP.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from meshlb.records import dataclass
from meshlb.redis.clients.client import ClientState
from meshlb.redis.keys.changes import CommandPlan, transaction_plan
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol.replies import Reply
from meshlb.redis.protocol.resp import Request

MANY: Final = 2**31
"""The maximum number of arguments of a command that accepts any number."""

type KeylessHandler = Callable[[ClientState, Request], Reply | Awaitable[Reply]]
"""Executes a command that uses no keys; returns the reply, or an awaitable of it."""

type Planner = Callable[[Request], CommandPlan]
"""Parses a command's arguments into its plan; raises `CommandError` if they are invalid."""

type AsyncHandler = Callable[[ClientState, Keyspace, Request], Awaitable[Reply]]
"""Executes a command on keys that a plan cannot express; raises `CommandError` if it fails."""


@dataclass(frozen=True, slots=True)
class Command:
    """The properties of a Redis command. Exactly one of `run`, `plan` and `task` implements it."""

    arity: range
    """The allowed numbers of arguments, not counting the name of the command or subcommand."""
    run: KeylessHandler | None = None
    plan: Planner | None = None
    task: AsyncHandler | None = None
    script_planner: Planner | None = None
    """The planner to use when a Lua script calls the command; None if scripts use `plan`.

    The steps of its plan run in order, so each step may rely on the earlier ones.
    """
    no_auth: bool = False
    """Whether the command is allowed before the client has given the password, as in Redis."""
    for_subscribers: bool = False
    """Whether it is allowed in subscriber mode: for a RESP2 client that has subscriptions."""
    is_queued: bool = True
    """Whether the command is queued until EXEC if the client has sent MULTI."""
    is_publish: bool = False
    """Whether this is PUBLISH or SPUBLISH.

    These let requests that other clients have already sent run first, because one may be a
    SUBSCRIBE. In a transaction they run after all other commands.
    """
    script_text: Callable[[bytes], bytes] | None = None
    """The function that returns the text of the script which the first argument stands for.

    It is None unless the command runs a script that may write and publish.
    """

    @property
    def needs_keys(self) -> bool:
        """Whether the command is missing on a node that offers only publish and subscribe."""
        return self.run is None


class CommandTable(dict[str, Command]):
    """Commands by their names in capitals; `CLIENT|ID` is the command `CLIENT ID`.

    Each method returns a decorator that adds a command. It takes the command's name and its minimum
    and maximum number of arguments. Without a maximum, the command takes exactly the minimum.
    """

    def command(
        self, name: str, arguments_min: int = 0, arguments_max: int | None = None, **flags: bool
    ) -> Callable[[KeylessHandler], KeylessHandler]:
        """Declare a command that uses no keys; `flags` are boolean fields of `Command`."""
        return self._make_decorator("run", name, arguments_min, arguments_max, **flags)

    def plan(
        self, name: str, arguments_min: int = 0, arguments_max: int | None = None
    ) -> Callable[[Planner], Planner]:
        """Declare a command whose planner returns steps that are independent of each other."""
        return self._make_decorator("plan", name, arguments_min, arguments_max)

    def task(
        self,
        name: str,
        arguments_min: int = 0,
        arguments_max: int | None = None,
        *,
        is_queued: bool = True,
        script_planner: Planner | None = None,
    ) -> Callable[[AsyncHandler], AsyncHandler]:
        """Declare a command that an async function executes; scripts use `script_planner`."""
        return self._make_decorator(
            "task",
            name,
            arguments_min,
            arguments_max,
            is_queued=is_queued,
            script_planner=script_planner,
        )

    def atomic_plan(
        self, name: str, arguments_min: int = 0, arguments_max: int | None = None
    ) -> Callable[[Planner], Planner]:
        """Declare a command whose planner returns steps that must run in order and atomically."""

        def register(planner: Planner) -> Planner:
            async def run_in_transaction(arguments: Request, snapshot: Keyspace) -> Reply:
                return await snapshot.execute_all_or_nothing(planner(arguments))

            def plan(arguments: Request) -> CommandPlan:
                direct_plan = planner(arguments)
                if len(direct_plan.steps) == 1:  # A single step is atomic without a transaction.
                    return direct_plan
                return transaction_plan(direct_plan.keys, partial(run_in_transaction, arguments))

            # A script is atomic as a whole, so it can use the unwrapped planner.
            self._make_decorator(
                "plan", name, arguments_min, arguments_max, script_planner=planner
            )(plan)
            return planner

        return register

    def _make_decorator[F](
        self, field: str, name: str, arguments_min: int, arguments_max: int | None, **fields: Any
    ) -> Callable[[F], F]:
        """Return a decorator that stores its function in the `Command` field named `field`."""

        def register(function: F) -> F:
            fields[field] = function
            self[name] = Command(
                range(arguments_min, (arguments_max or arguments_min) + 1), **fields
            )
            return function

        return register
