"""Carries a plan out, and compares what clients read and what is stored with the model."""

from dataclasses import dataclass
from functools import partial
from itertools import pairwise, product

import trio

from meshlb.redis.keys.document import decode
from tests.contained_bugs import none_contained
from tests.fakes.redis_client import RedisClient
from tests.sim.keys.cluster import Cluster, repeatable
from tests.sim.keys.model import Effect, Model, State, edit
from tests.sim.keys.plan import KINDS, Cut, Heal, Plan, Read, Restart, Split, Step, Wait, Write

SWEEP_INTERVAL_S = 300.0
MINORITY_AFTER_S = 2.6
"""Nodes that were cut off have noticed it after this long."""
HEALED_AFTER_S = 2.6

ABORTED_EXEC = ["EXEC"], b"*-1\r\n"

READ_ALL = {
    "hash": (("HGETALL", "hash"), 2),
    "set": (("SMEMBERS", "set"), 1),
    "zset": (("ZRANGE", "zset", 0, -1, "WITHSCORES"), 2),
    "list": (("LRANGE", "list", 0, -1), 1),
    "stream": (("XRANGE", "stream", "-", "+"), 3),
}
"""The command that reads a whole key, and the number of strings for each element in its reply."""

SCRIPT = """
local at = 1
while at <= #ARGV do
    local count = tonumber(ARGV[at])
    redis.call(unpack(ARGV, at + 1, at + count))
    at = at + count + 1
end
if KEYS[2] then redis.call('SET', KEYS[2], 1) end
"""
"""Runs the commands in its arguments, each of which begins with its number of words."""


class ViolationError(Exception):
    """A guarantee was broken; the message begins with the kind of the violation."""


@dataclass
class Result:
    plan: Plan
    violation: str | None = None
    answers: int = 0
    steps_done: int = 0
    simulated_s: float = 0.0

    def evidence(self) -> str:
        return f"on {self.plan.node_count} nodes, after {self.steps_done} steps"

    def __str__(self) -> str:
        return f"{self.answers} answers in {self.simulated_s / 3600:.1f} hours, {self.evidence()}"


def run_plan(plan: Plan) -> Result:
    trial = Trial(plan)
    with repeatable(plan.seed), none_contained():
        trio.run(trial.run, clock=trial.cluster)
    return trial.result


class Trial:
    def __init__(self, plan: Plan) -> None:
        self.cluster = Cluster(plan.seed, plan.node_count)
        self.model = Model(plan.node_count)
        self.result = Result(plan)
        self._nodes = range(plan.node_count)
        self._keys = sorted({step.key for step in plan.steps if isinstance(step, Write)})
        self._serial = 0
        self._excused: set[bytes] = set()
        """The parts that existed at the last fault; they may stay until all nodes meet again."""

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            self.cluster.start(nursery)
            await trio.sleep(1.0)
            try:
                for step in (*self.result.plan.steps, Heal(), Wait(3)):
                    await self._take(step)
                    self.result.steps_done += 1
                await self._check_all_nodes()
            except ViolationError as violation:
                self.result.violation = str(violation)
            self.result.simulated_s = trio.current_time()
            nursery.cancel_scope.cancel()

    async def _take(self, step: Step) -> None:
        match step:
            case Write():
                await self._write(step)
            case Read(node, key):
                await self._read(node, key)
            case Split() | Restart():
                self._begin_fault(step)
                await self._await_calm(step)
            case Cut(node, peers, settle_s):
                hosts = self.cluster.nodes
                self.model.has_cut_links = True
                self.cluster.cut_links((hosts[node], hosts[peer]) for peer in peers)
                await trio.sleep(settle_s)
            case Heal(None) if not self.model.is_whole or self.model.doubtful:
                self.cluster.heal()
                self.model.heal()
                await trio.sleep(HEALED_AFTER_S)
                await self._check_all_nodes()
            case Heal(float(for_s)):
                self.cluster.heal()
                await trio.sleep(for_s)
                for key in self._keys:
                    self.model.mix(key)
                await self._take(Split(()))
            case Wait():
                await self._wait(step)

    # Faults ------------------------------------------------------------------------------

    def _begin_fault(self, fault: Split | Restart) -> None:
        if isinstance(fault, Restart):
            self.cluster.restart(fault.node)
        else:
            self.model.split(fault.nodes)
            self.cluster.partition(self.model.sides)

    async def _await_calm(self, fault: Split | Restart) -> None:
        await trio.sleep(MINORITY_AFTER_S)
        if isinstance(fault, Restart):
            values = self.cluster.nodes[fault.node].values
            assert values is not None
            is_cut_off = not self.model.is_majority(self.model.side_of(fault.node))
            while is_cut_off and not values.is_alone:  # noqa: ASYNC110 - no event tells it
                await trio.sleep(0.5)
        self._excused = {key for node in self._nodes for key in self._stored_parts(node)}

    async def _wait(self, step: Wait) -> None:
        for _ in range(step.sweeps):
            if step.restarting is not None:
                await self._take(Restart(step.restarting))
            self.cluster.skip(SWEEP_INTERVAL_S)
            await trio.sleep(0.15)
        if step.sweeps >= 3:
            await trio.sleep(0.3)
            for node in self._nodes:
                self._check_unused_parts(node, "unused parts outlast the sweeps")

    # Clients -----------------------------------------------------------------------------

    async def _write(self, step: Write) -> None:
        model = self.model
        side = model.side_of(step.node)
        # A transaction does not see the expiry, and scripts may not flush.
        form = "command" if step.action in ("flush", "expire") else step.form
        requests, effect = self._requests(step.key, step.action, step.count, form)
        asked = {step.node: requests}
        effects = [effect]
        single_effects = [effect]
        was_noop = any(effect(state) == state for state in model.states(step.node, step.key))
        if step.rival in side - {step.node} and step.action in ("add", "remove"):
            asked[step.rival], rival = self._requests(step.key, "add", step.count, "transaction")
            effects = [partial(_both, effect, rival), partial(_both, rival, effect)]
            single_effects.append(rival)
            if not model.is_majority(side):  # Each may miss the other's change.
                effects += single_effects

        errors: list[bytes] = []
        async with trio.open_nursery() as nursery:
            for node, node_requests in asked.items():
                nursery.start_soon(self._ask_all, node, node_requests, errors)
            if step.fault is not None:
                await trio.sleep(step.fault_after_s)
                self._apply(step, effects + single_effects, is_certain=False)
                self._begin_fault(step.fault)
                nursery.cancel_scope.relative_deadline = 15.0  # A killed node never answers.
                if isinstance(step.fault, Restart) and step.fault.node in asked:
                    nursery.cancel_scope.relative_deadline = 1.0 if len(asked) == 1 else 15.0

        if step.fault is not None:
            for key in self._written_keys(step):
                model.mix(key)
            await self._await_calm(step.fault)
        else:
            if errors and model.doubtful.keys().isdisjoint(self._written_keys(step)):
                raise ViolationError(f"a write fails: {step} got {errors[0]!r}")
            self._apply(
                step, effects + single_effects if errors else effects, is_certain=not errors
            )
        if form == "transaction" and was_noop:
            # Not promised: its write intent counts as a change, even if the value stays the same.
            self._apply(step, [effect], is_certain=False)
        await trio.sleep(3.0 if step.action == "expire" else 0.1)
        if len(side) == 1 and not (errors or step.fault) and step.action != "expire":
            self._check_replaced_parts(step)

    def _written_keys(self, step: Write) -> tuple[str, ...]:
        return KINDS if step.action == "flush" else (step.key,)

    def _apply(self, step: Write, effects: list[Effect], *, is_certain: bool) -> None:
        for key in self._written_keys(step):
            self.model.apply(step.node, key, effects, is_certain=is_certain)

    def _requests(
        self, key: str, action: str, count: int, form: str
    ) -> tuple[list[list[str]], Effect]:
        """Return the requests that make one atomic write, and what that does."""
        self._serial += 1
        commands, effect = edit(key, action, count, self._serial)
        other_key = f"other-{self._serial}"
        if form.startswith("script"):
            keys = [key] if form == "script" else [key, other_key]
            words = [word for command in commands for word in (str(len(command)), *command)]
            return [["EVAL", SCRIPT, str(len(keys)), *keys, *words]], effect
        if form == "command":
            return commands if len(commands) == 1 else [["MULTI"], *commands, ["EXEC"]], effect
        watch = [["WATCH", other_key]] if form == "watched" else []
        return [*watch, ["MULTI"], *commands, ["SET", other_key, "1"], ["EXEC"]], effect

    async def _ask_all(self, node: int, requests: list[list[str]], errors: list[bytes]) -> None:
        client = self.cluster.client(node)
        for request in requests:
            reply = await client.ask(*request)
            self.result.answers += 1
            if reply.startswith(b"-") or b"\r\n-" in reply:
                errors.append(reply)
            elif (request, reply) == ABORTED_EXEC:  # Nothing was done, so a client tries again.
                await self._ask_all(node, requests, errors)

    async def _read(self, node: int, key: str, client: RedisClient | None = None) -> set[State]:
        """Read a whole key; return the allowed states that have these elements."""
        command, width = READ_ALL[key]
        reply = await (client or self.cluster.stranger(node)).ask(*command)
        self.result.answers += 1
        allowed = self.model.states(node, key)
        if reply.startswith(b"-"):
            if key in self.model.doubtful and not self.model.is_whole:
                return allowed  # The partition has come between the key and its parts.
            raise ViolationError(f"a key is unreadable: {key} at n{node} gives {reply!r}")

        lines = reply.decode().split("\r\n")
        texts = [text for mark, text in pairwise(lines) if mark.startswith("$")]
        found = [tuple(texts[at : at + width]) for at in range(0, len(texts), width)]
        elements = tuple(found if key in ("list", "stream") else sorted(found))
        matching = {state for state in allowed if (state.elements if state else ()) == elements}
        if not matching:
            kind = "a stream has wrong entries" if key == "stream" else "a confirmed write is lost"
            raise ViolationError(f"{kind}: {key} at n{node} has {elements}, not any of {allowed}")
        return matching

    async def _check_all_nodes(self) -> None:
        """Check that each key is the same at all nodes, with and without their caches."""
        for key in self._keys:
            states = self.model.states(0, key)
            states.intersection_update(await self._read(self._serial % len(self._nodes), key))
            for node in self._nodes:
                states.intersection_update(await self._read(node, key, self.cluster.client(node)))

    # Disks -------------------------------------------------------------------------------

    def _stored_parts(self, node: int) -> set[bytes]:
        records = self.cluster.nodes[node].disk.records
        return {key for key, it in records.items() if key[0] in (0x40, 0x80) and it.value}

    def _unused_parts(self, node: int) -> set[bytes]:
        """Return the stored keys of the parts that no key needs, and that should be gone by now."""
        unused = self._stored_parts(node)
        if len(self.model.sides) > 1:
            unused -= self._excused
        # A node that has missed a write may differ from its peers until the partition ends.
        holders = self.model.side_of(node) if self.model.has_cut_links else [node]
        for key, holder in product(KINDS, holders):
            record = self.cluster.nodes[holder].disk.records.get(b"\0" + key.encode())
            if record is None or record.value is None:
                continue
            if record.value.data.startswith(b"\x93\x10"):  # A fault has left a write intent.
                return set()
            content = decode(record.value).content
            # A chunk's key begins with its position: the stream's uid and an entry's id.
            needed = {name[:32] for name in content.parts.names}
            if key == "stream":  # The tail may yet become a chunk that is stored already.
                start = content.tail[0].id if content.tail else content.last_id.next()
                tail_at = content.uid + start.ms.to_bytes(8) + start.number.to_bytes(8)
                needed |= {it[1:] for it in unused if it[1:17] == content.uid and it[1:] >= tail_at}
            unused = {it for it in unused if (it[9:] if it[0] == 0x40 else it[1:33]) not in needed}
        return unused

    def _check_unused_parts(self, node: int, kind: str) -> None:
        if unused := self._unused_parts(node):
            raise ViolationError(f"{kind}: n{node} has {[key.hex() for key in sorted(unused)]}")

    def _check_replaced_parts(self, step: Write) -> None:
        """Check that a node which is alone removes its own parts as soon as it replaces them."""
        if not any(
            isinstance(it, Write) and it.action == "expire"
            for it in self.result.plan.steps[: self.result.steps_done]
        ):
            self._check_unused_parts(step.node, "the store of a node that is alone fills up")


def _both(first: Effect, second: Effect, state: State) -> State:
    return second(first(state))
