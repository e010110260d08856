"""Settings of all tests."""

import gc
import os
import shutil
import stat
import sys
import tempfile
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import HealthCheck, settings
from structlog.dev import ConsoleRenderer, plain_traceback

from tests import contained_bugs, tiers
from tests.ci import costs
from tests.descriptors import allow_descriptors
from tests.failures import difference
from tests.own_network import isolated_python

# A busy machine makes an example slow, not wrong: times decide nothing here. Each run has the same
# examples, so that a change fails by what it changes; `--hypothesis-profile=search` draws others.
settings.register_profile(
    "meshlb",
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.register_profile("search", settings.get_profile("meshlb"), derandomize=False)
settings.load_profile("meshlb")

# A failed assertion in shared code shows its values, as one in a test does.
pytest.register_assert_rewrite(
    *{f"tests.{each.name}" for each in Path(__file__).parent.iterdir() if each.is_dir()}
    - {"tests.ci", "tests.mutants"}
)

pytest_plugins = ["tests.ci.plugin"]

HEADLINE_CHARACTERS_MAX = 300

COLLECT_AFTER_OBJECTS = 10_000
"""With the default of 700, the collector keeps searching objects that a test is about to drop."""

LONG_S = 20
"""The tests of a file begin first if they take longer than this on average."""

HAS_FAILED = pytest.StashKey[bool]()

WITH_PEERS = ("tests/browser/", "tests/peers/")
"""Folders of tests that start whole nodes."""

WAITING = (*WITH_PEERS, "tests/runtime/")
"""Folders of tests that wait much: for time-outs and other processes."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        action="append",
        choices=list(tiers.ENTRIES),
        help="Run this tier of tests/tiers.toml, unless paths are given. Can be repeated.",
    )


def pytest_configure(config: pytest.Config) -> None:
    allow_descriptors()
    # No node may find the state folders of the user, or of a service that runs the tests.
    for name in ("STATE_DIRECTORY", "RUNTIME_DIRECTORY"):
        os.environ.pop(name, None)
    folder = tempfile.TemporaryDirectory(prefix="state-homes-", ignore_cleanup_errors=True)
    config.add_cleanup(folder.cleanup)
    os.environ["XDG_STATE_HOME"] = folder.name
    # With rich, each logged traceback takes half a second.
    ConsoleRenderer.get_active().exception_formatter = plain_traceback


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config: pytest.Config, specs: list[Any]) -> None:
    python = isolated_python(may_download=not chosen_tiers(config) <= tiers.OF_TEST_STANDARD)
    for spec in specs:
        spec.python = spec.python or python


def chosen_tiers(config: pytest.Config) -> set[str]:
    """Return the tiers to run: all of them if the command line names paths, or no tier."""
    names_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    return set(tiers.ENTRIES if names_paths else config.getoption("tier") or tiers.ENTRIES)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep the files of other tiers from being imported, which each worker would have to do."""
    path = collection_path.relative_to(Path(__file__).parents[1]).as_posix()
    return None if tiers.may_contain(path, chosen_tiers(config)) else True


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Look for no garbage among what is there to stay: that took a third of the time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(COLLECT_AFTER_OBJECTS)
        gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (chosen := chosen_tiers(config)) != tiers.ENTRIES.keys():
        items[:] = [item for item in items if tiers.tier_of(item.nodeid) in chosen]
    spread(items)
    if "extended" not in chosen:  # One process runs these few, and loads the program for them once.
        items.sort(key=lambda item: not item.nodeid.startswith(WITH_PEERS))
    else:
        begin_with_longest(items, getattr(config, "workerinput", {}).get("workercount", 1))


def begin_with_longest(items: list[pytest.Item], workers: int) -> None:
    """Put the longest tests first in the equal shares of the list that the workers get.

    Begun late, they would end the run alone.
    """
    table = costs.load()
    counts = Counter(tiers.file_of(item.nodeid) for item in items)
    long = {}
    for item in items:
        file = tiers.file_of(item.nodeid)
        if file in table and (average_s := table[file].total_s / counts[file]) > LONG_S:
            long[item.nodeid] = average_s
    longest = sorted((it for it in items if it.nodeid in long), key=lambda it: -long[it.nodeid])
    shares = [[] for _ in range(workers)]
    for item in longest:
        min(shares, key=lambda share: sum(long[it.nodeid] for it in share)).append(item)
    count, start = len(items), 0
    items[:] = [item for item in items if item.nodeid not in long]
    for number, share in enumerate(shares):
        items[start:start] = share
        start += (count - start) // (workers - number)  # This is how xdist divides.


def spread(items: list[pytest.Item]) -> None:
    """Spread the files that wait among those that compute, so that the CPU is always busy."""
    files = defaultdict(list)
    for item in items:
        files[tiers.file_of(item.nodeid)].append(item)
    places = {}
    for waits in (True, False):
        alike = [path for path in files if path.startswith(WAITING) == waits]
        places |= {path: (number + 0.5) / len(alike) for number, path in enumerate(alike)}
    items[:] = [item for path in sorted(files, key=places.__getitem__) for item in files[path]]


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call() -> Generator[None, object, object]:
    """Show what went wrong, and not the nurseries around it, where one thing went wrong."""
    __tracebackhide__ = True
    try:
        return (yield)
    except BaseExceptionGroup as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        if isinstance(error, BaseExceptionGroup):
            raise
    raise error


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Start the report of a failure with one line that says what went wrong."""
    report = yield
    if report.failed:
        item.stash[HAS_FAILED] = True
        if call.excinfo is not None:
            report.longrepr = f"{headline(call.excinfo.value)}\n\n{report.longreprtext}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_assertrepr_compare(
    op: str, left: object, right: object
) -> Generator[None, list[list[str]], list[list[str]]]:
    """Name the difference where pytest would cut it out of the first line of `got == expected`."""
    explanations = yield
    for lines in explanations:
        if op == "==" and lines and "..." in lines[0]:
            lines[0] = f"equal: {difference(left, right)}"
    return explanations


def headline(error: BaseException) -> str:
    """Return an assertion's message and comparison, or another error's type and message."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    lines = [line for line in str(error).splitlines() if line and not line[0].isspace()]
    if not isinstance(error, AssertionError) or not lines:
        lines.insert(0, type(error).__name__)
    return ": ".join(lines)[:HEADLINE_CHARACTERS_MAX]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Collect what a test has left open here: found later, it would blame another test."""
    yield
    if item.stash.get(HAS_FAILED, False):
        for name in ("last_type", "last_value", "last_traceback", "last_exc"):
            vars(sys).pop(name, None)
        hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
        try:
            gc.collect()
        finally:
            sys.unraisablehook = hook
    elif item.nodeid.startswith("tests/peers/"):  # Transports of asyncio are in reference cycles.
        gc.collect()


@pytest.fixture(autouse=True)
def _no_contained_bugs(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test in which meshlb has survived an exception, unless it is marked `plants_bug`."""
    yield
    if (found := contained_bugs.take()) and not request.node.get_closest_marker("plants_bug"):
        pytest.fail("\n".join(["meshlb has contained a bug", *found]), pytrace=False)


@pytest.fixture(autouse=True)
def state_home() -> Iterator[Path]:
    """Give the nodes of each test their own place for state folders; it does not exist yet."""
    of_all_tests = os.environ["XDG_STATE_HOME"]
    folder = Path(of_all_tests, uuid.uuid4().hex)
    os.environ["XDG_STATE_HOME"] = str(folder)
    yield folder
    os.environ["XDG_STATE_HOME"] = of_all_tests
    shutil.rmtree(folder, ignore_errors=True)


def _files_being_read(folder: Path) -> list[str]:
    """Return the files below `folder` that this process has open, and not for writing."""
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # A thread has closed it meanwhile.
            if link.readlink().is_relative_to(folder) and not link.lstat().st_mode & stat.S_IWUSR:
                found.append(str(link.readlink()))
    return found


@pytest.fixture(autouse=True)
def _no_leaked_files(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test of the proxy that leaves a file open. Logs are closed later, by their threads."""
    is_of_proxy = request.node.nodeid.startswith(("tests/runtime/proxy/", "tests/unit/proxy/"))
    has_folder = is_of_proxy and "tmp_path" in request.fixturenames
    folder = request.getfixturevalue("tmp_path") if has_folder else None
    yield
    assert folder is None or _files_being_read(folder) == []


@pytest.fixture
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do the work of threads at once: a clock that jumps would not wait for them."""

    async def at_once(job: Callable[..., object], *arguments: object, **_: object) -> object:
        await trio.lowlevel.checkpoint()
        return job(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)


@pytest.fixture
def authority(tmp_path: Path):
    # At the top, this import would come before `register_assert_rewrite`.
    from tests.fakes.certificates import Authority

    return Authority(tmp_path)
