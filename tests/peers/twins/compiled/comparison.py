"""Plays cases at a compiled and a plain node, and reports where the two differ.

A reload and the wait for the access log cost more than the traffic of a case, so many cases run
side by side, each with its own listener and pools. The nodes live on from one batch to the next.
"""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from itertools import count, zip_longest
from operator import add
from pathlib import Path
from typing import Any

from tests.peers.harness.child import LOOK_S_MAX, PATIENCE_S
from tests.peers.harness.mesh import Plan, new_secret
from tests.peers.harness.sanitizers import shared_build
from tests.peers.twins.compiled import seeded_node
from tests.peers.twins.compiled.configurations import draw_documents
from tests.peers.twins.compiled.playback import CASES, Act, Case, Playback
from tests.peers.twins.compiled.raw_cases import draw_raw_case, playback_for
from tests.peers.twins.compiled.stage import Stage
from tests.peers.twins.compiled.traffic import draw_steps
from tests.peers.twins.twin import LOOK_S, Program, Twin

BATCH_CASES = 13
"""A node's periodic work grows with the cases, and under the sanitizers it soon fills a core."""

RAW_EVERY = 4
"""One in this many seeds is a case without HTTP."""

SHARE_OF_C_MIN, PLAUSIBLE_FROM = 0.35, 20
"""C carries some 60 % of the requests. With much less, in that many configurations, the test would
compare Python with itself."""

COMPILED = Program(environment={"MESHLB_NATIVE": "1"})
PLAIN = Program(environment={"MESHLB_NATIVE": "0"})

ONLY_OF_ONE = re.compile(r"metric meshlb_(python_requests_total|certificate_expiry|build_info).*")
"""What tells the twins apart: whether C carries requests, and the folders that they run in."""


def sanitized(folder: Path) -> Program:
    """Return a program in `folder` that is compiled with AddressSanitizer."""
    source, environment = shared_build(folder)
    return Program(environment={**COMPILED.environment, **environment}, source=source)


@dataclass(frozen=True)
class Totals:
    configurations: int = 0
    requests: int = 0
    by_python: Counter[str] = field(default_factory=Counter)
    """The requests that the compiled node has left to Python, by reason."""
    differences: int = 0

    @property
    def share_of_c(self) -> float:
        return 1 - self.by_python.total() / max(self.requests, 1)

    @property
    def is_plausible(self) -> bool:
        return self.configurations < PLAUSIBLE_FROM or self.share_of_c >= SHARE_OF_C_MIN

    def __add__(self, other: Totals) -> Totals:
        return Totals(*map(add, vars(self).values(), vars(other).values()))

    def __str__(self) -> str:
        reasons = ", ".join(f"{name} {count}" for name, count in self.by_python.most_common())
        return (
            f"{self.configurations} configurations, {self.differences} differences; "
            f"C carried {self.share_of_c:.0%} of {self.requests} requests, and Python: {reasons}"
        )


@dataclass(frozen=True)
class Difference:
    cases: Sequence[Case]
    """The case that shows it, or the whole batch if it is in a sum."""
    where: str
    compiled: object
    plain: object
    file: Path | None = None
    """Where the cases are kept."""

    def __str__(self) -> str:
        first, last = self.cases[0].seed, self.cases[-1].seed
        seeds = f"seed {first}" if first == last else f"seeds {first} to {last}"
        return (
            f"{seeds}: {self.where}\n"
            f"    compiled: {self.compiled!r:.3000}\n"
            f"    plain:    {self.plain!r:.3000}\n"
            f"    to see all: python -m {__package__} --replay {self.file}"
        )


class Comparison:
    """The two nodes, and the `totals` of all batches so far."""

    def __init__(self, folder: Path, compiled: Program, patience_s: float) -> None:
        self._stage, self._patience_s = Stage(folder), patience_s
        own = {"lb-1": 'zone = "east"'}
        plan = Plan(tables=lambda _: "", workers=0, secret=new_secret(), own=own, profile="local")
        self.twins = [
            Twin(1, folder / "compiled", compiled, plan),
            Twin(2, folder / "plain", PLAIN, plan),
        ]
        for twin in self.twins:
            twin.node.run_as(seeded_node.__name__)
        self._numbers = count()
        self._offsets: dict[str, float] = {}
        """How far each sum of the compiled node is ahead because of earlier batches."""
        self.totals = Totals()

    def draw(self, seed: int) -> Case:
        if seed % RAW_EVERY == 0:
            return draw_raw_case(seed)
        documents = draw_documents(seed, self.twins[0].node.folder)
        return Case(seed, [*map(Act, documents, draw_steps(seed, *documents))])

    async def differences(
        self, cases: Sequence[Case], *, show: Callable[[Playback], None] = lambda _: None
    ) -> list[Difference]:
        """Play a batch; return the first difference of each case, or else those in the sums.

        `show` gets each case as the compiled node has played it.
        """
        pairs = [
            [playback_for(case)(case, twin, self._stage, number=number) for twin in self.twins]
            for case, number in zip(cases, self._numbers, strict=False)
        ]
        playbacks = [playback for pair in pairs for playback in pair]
        try:
            await asyncio.gather(*map(self._play, self.twins, zip(*pairs, strict=True)))
            for compiled, _ in pairs:
                show(compiled)
            self._check_nodes(cases)
            found = {pair[0]: each for pair in pairs if (each := _in_transcripts(*pair))}
            found |= await self._in_logs([pair for pair in pairs if pair[0] not in found])
            differences = [*found.values(), *await self._in_metrics(pairs, known=list(found))]
        except OSError:
            self._check_nodes(cases)
            raise
        finally:
            for playback in playbacks:
                await playback.close()
        self.totals += Totals(configurations=len(cases), differences=len(differences))
        return [replace(each, file=self._keep(each.cases)) for each in differences]

    def _keep(self, cases: Sequence[Case]) -> Path:
        path = self._stage.folder / f"seeds-{cases[0].seed}-{cases[-1].seed}.json"
        path.write_bytes(CASES.dump_json(list(cases), exclude_defaults=True))
        return path

    async def _play(self, twin: Twin, playbacks: Sequence[Playback]) -> None:
        for act in range(max(len(each.case.acts) for each in playbacks)):
            twin.write_config("".join(playback.prepare(act) for playback in playbacks))
            status, answer = await twin.ask("/v1/reload", "POST")
            assert status == 200, answer
            await asyncio.gather(*(each.play(act, self._patience_s) for each in playbacks))
        for playback in playbacks:
            playback.disconnect()

    def _check_nodes(self, cases: Sequence[Case]) -> None:
        for node in (twin.node for twin in self.twins):
            output = node.output()
            fault = re.search(r"(?s)(Traceback|==ERROR|runtime error).{,5000}", output)
            if fault or not node.is_running:
                raise AssertionError(
                    f"the {node.folder.name} node has failed with the cases in "
                    f"{self._keep(cases)}:\n{fault[0] if fault else output[-2_000:]}"
                )

    async def _patiently(self) -> AsyncIterator[None]:
        """Yield again and again, with longer pauses, until patience is over."""
        clock = asyncio.get_running_loop().time
        deadline, pause_s = clock() + self._patience_s, LOOK_S
        yield
        while clock() < deadline:
            await asyncio.sleep(pause_s := min(2 * pause_s, LOOK_S_MAX))
            yield

    async def _in_logs(self, pairs: list[list[Playback]]) -> dict[Playback, Difference]:
        logs = {}
        async for _ in self._patiently():
            logs |= {pair[0]: [each.logged() for each in pair] for pair in pairs}
            pairs = [
                pair
                for pair in pairs
                if not pair[0].is_complete(logs[pair[0]][0])
                or len(logs[pair[0]][0]) != len(logs[pair[0]][1])
            ]
            if not pairs:
                break
        return {
            playback: Difference([playback.case], f"line {number + 1} of the access log", *lines)
            for playback, both in logs.items()
            for number, lines in list(_unequal(*both))[:1]
        }

    async def _in_metrics(
        self, pairs: list[list[Playback]], *, known: list[Playback]
    ) -> list[Difference]:
        """Compare the metrics. A known difference explains those in the sums."""
        owners = {pair[0].prefix: pair[0] for pair in pairs}
        async for _ in self._patiently():
            both = await asyncio.gather(*(twin.metrics() for twin in self.twins))
            compiled, plain = (_by_series(metrics, owners) for metrics in both)
            found, offsets = {}, {}
            for name in sorted(compiled.keys() | plain.keys()):
                ours, theirs = compiled.get(name, 0), plain.get(name, 0)
                prefix = re.search(r"case\d+-", name)
                owner = owners.get(prefix[0]) if prefix else None
                if ONLY_OF_ONE.fullmatch(name) or owner in known or (prefix and not owner):
                    continue
                if owner and owner.depends_on_timing(name):
                    continue
                if owner is None:
                    offsets[name] = ours - theirs
                    ours -= self._offsets.get(name, 0)
                if ours != theirs and (owner or not known):
                    cases = [owner.case] if owner else [pair[0].case for pair in pairs]
                    found.setdefault(owner or name, Difference(cases, name, ours, theirs))
            if not found:
                break
        self._offsets = offsets
        self.totals += Totals(
            requests=_sums(compiled, "meshlb_requests_total", owners).total(),
            by_python=_sums(compiled, "meshlb_python_requests_total", owners),
        )
        return list(found.values())


def _by_series(metrics: dict[str, float], owners: dict[str, Playback]) -> dict[str, float]:
    added: dict[str, float] = {}
    for name, value in metrics.items():
        prefix = re.search(r"case\d+-", name)
        series = owners[prefix[0]].series_of(name) if prefix and prefix[0] in owners else name
        added[series] = added[series] + value if series in added else value
    return added


def _sums(samples: dict[str, float], metric: str, prefixes: Collection[str]) -> Counter[str]:
    """Return a metric of the listeners with these prefixes, by its second label."""
    sums = Counter[str]()
    for name, value in samples.items():
        found = re.fullmatch(rf'metric {metric}{{listener="(case\d+-)\w+",\w+="(.*)"}}', name)
        if found and found[1] in prefixes:
            sums[found[2]] += round(value)
    return sums


def _unequal(ours: list[Any], theirs: list[Any]) -> Iterator[tuple[int, tuple[Any, Any]]]:
    return ((at, pair) for at, pair in enumerate(zip_longest(ours, theirs)) if pair[0] != pair[1])


def _in_transcripts(compiled: Playback, plain: Playback) -> Difference | None:
    case = compiled.case
    seen = compiled.transcript.steps, plain.transcript.steps
    for number, (ours, theirs) in _unequal(*seen):
        _, texts = next(_unequal(ours, theirs))
        return Difference([case], f"step {number + 1}: {case.steps[number]}", *texts)
    if compiled.is_stuck:
        step = case.steps[len(seen[0]) - 1]
        return Difference([case], f"both are stuck: {step}", seen[0][-1], seen[1][-1])
    return None


@asynccontextmanager
async def comparison(
    folder: Path, *, compiled: Program = COMPILED, patience_s: float = 60.0
) -> AsyncIterator[Comparison]:
    both = Comparison(folder, compiled, patience_s)
    try:
        async with asyncio.timeout(PATIENCE_S):
            await asyncio.gather(*(twin.start() for twin in both.twins))
        kinds = [(await twin.ask("/v1/status"))[1]["compiled"] for twin in both.twins]
        assert kinds == [True, False], "expected one compiled node, but its C part is not built"
        yield both
    finally:
        for twin in both.twins:
            twin.kill()
        await asyncio.sleep(0)  # Transports close their sockets in the next turn.
