"""What people have written for the released program works with this one, and so do their pins."""

import asyncio
import json
import re
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from meshlb.config import parse
from tests.peers.conftest import StartBackends
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import outputs
from tests.peers.harness.history import LATEST_RELEASE, RELEASES, compiled
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.pythons import python_of
from tests.peers.harness.sessions import ask_anybody

KEYS = [f"key-{number}" for number in range(50)]

OTHER_DEFAULTS = {
    ("`[cluster]`", "`mode`"),  # `available` lost confirmed writes in a partition.
    ("`[node]`", "`data_dir`"),  # A temporary directory lost confirmed writes in a restart.
    ("`[node]`", "`on_unusable_store`"),  # `stop` kept a node down that its peers could repair.
    ("`[pool.NAME]`", "`balance`"),  # `round-robin` gave a key two backends in a partition.
    ("`[[pool.NAME.sticky]]`", "`ttl`"),  # 20 minutes ended before an application's session did.
}


REMOVED = re.compile(r"`\[pubsub|`node\.kernel_relay`|^\[pubsub", re.MULTILINE)
"""Matches the tables and options that the release has, and that UPGRADING.md says to remove."""

JUDGE = """
import json, sys
from pathlib import Path
from meshlb.config import parse

def is_good(text):
    try:
        parse(text, directory=Path())
    except Exception:
        return False
    return True

print(json.dumps([is_good(text) for text in json.load(sys.stdin)]))
"""
"""What the released program says of configurations."""

HELP = """
import contextlib, io, json, sys
from meshlb.__main__ import main

said = {}
for command in sys.argv[1:]:
    sys.argv = ["meshlb", command, "--help"]
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.suppress(SystemExit):
        main()
    said[command] = out.getvalue()
print(json.dumps(said))
"""
"""What a program says of its commands."""


@pytest.fixture
def released() -> Path:
    return compiled(RELEASES[LATEST_RELEASE])


@pytest.fixture
def nodes(released: Path, start_backends: StartBackends, tmp_path: Path) -> tuple[Node, Node]:
    """One cluster: a node of the released program, and one of this."""
    log = 'access_log = "access.jsonl"'
    plan = Plan(backends=start_backends("nginx", 2), secret=new_secret(), listener=log)
    mesh = Mesh(tmp_path, plan, size=2)
    old, new = mesh.nodes
    old.cwd = released
    mesh.start()
    asyncio.run(ask_anybody(mesh.doors, KEYS))
    wait_until(lambda: old.pins().keys() == new.pins().keys(), "both have all pins")
    return old, new


def test_configurations_of_the_released_manual_are_good(released: Path) -> None:
    pages = [released / "README.md", *(released / "docs").rglob("*.md")]
    texts = [text for each in pages for text in blocks(each) if not REMOVED.search(text)]
    texts.append((released / "docker" / "node.toml").read_text())
    said = subprocess.run(
        [python_of(released), "-c", JUDGE],
        cwd=released,
        input=json.dumps(texts),
        capture_output=True,
        text=True,
        check=True,
    )
    good = [text for text, is_good in zip(texts, json.loads(said.stdout), strict=True) if is_good]
    assert len(good) >= 7, "the others show a part, or name certificates"
    for text in good:
        parse(text, directory=released)


def blocks(page: Path) -> list[str]:
    return re.findall(r"^```toml\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)


def test_options_take_what_the_released_ones_take(released: Path) -> None:
    before, now = (options_of_files(page(it, "configuration.md")) for it in (released, REPOSITORY))
    assert len(before) >= 69
    for place, (allowed, default) in before.items():
        if any(map(REMOVED.search, place)):
            continue
        assert set(re.findall(r'"[^"]+"', allowed)) <= set(re.findall(r'"[^"]+"', now[place][0]))
        assert default == now[place][1] or place in OTHER_DEFAULTS, place


def options_of_files(text: str) -> dict[tuple[str, str], tuple[str, str]]:
    """What each option allows, and its default, by table and name."""
    found = {}
    for table in re.split(r"^## ", text, flags=re.MULTILINE)[1:]:
        for option in re.split(r"^### ", table, flags=re.MULTILINE)[1:]:
            allowed, default = (
                "".join(re.findall(rf"^- {word}: (.*)", option, re.MULTILINE))
                for word in ("Allowed", "Default")
            )
            name = option.partition("\n")[0]
            found[table.partition("\n")[0], name] = allowed, default
    return found


def test_nodes_go_over_to_this_program_with_their_configuration_and_their_pins(
    released: Path, start_backends: StartBackends, tmp_path: Path
) -> None:
    mesh = Mesh(tmp_path, Plan(backends=start_backends("nginx", 3), secret=new_secret()), size=2)
    for node in mesh.nodes:
        node.cwd = released
    mesh.start()
    homes = asyncio.run(ask_anybody(mesh.doors, KEYS))
    wait_until(lambda: all(len(node.pins()) == len(KEYS) for node in mesh.nodes), "replicated")
    pins = mesh.nodes[0].pins()
    # All are away at once, so what is there afterwards comes from their disks.
    for node in mesh.nodes:
        assert node.terminate() == 0
        node.cwd = REPOSITORY
    mesh.start()
    assert all(node.pins() == pins for node in mesh.nodes)
    assert asyncio.run(ask_anybody(mesh.doors, KEYS)) == homes


def test_commands_and_their_options_are_all_there(released: Path) -> None:
    commands = set(re.findall(r"^### meshlb (\w+)", page(released, "commands.md"), re.MULTILINE))
    assert len(commands) >= 15
    before, now = (options(folder, commands) for folder in (released, REPOSITORY))
    for command in commands:
        assert before[command] <= now[command], command


def page(folder: Path, name: str) -> str:
    return (folder / "docs" / name).read_text()


def options(folder: Path, commands: set[str]) -> dict[str, set[str]]:
    """What the help of each command names: its options, and those of the commands below it."""
    # They share a process, in which `run` would keep the later ones from importing rich.
    ordered = sorted(commands, key=lambda command: (command == "run", command))
    said = subprocess.run(
        [python_of(folder), "-c", HELP, *ordered],
        cwd=folder,
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    return {
        command: set(re.findall(r"--[a-z][a-z-]+", text))
        for command, text in json.loads(said).items()
    }


def run(node: Node, folder: Path, *commands: str) -> list[str]:
    """What commands of the program in `folder` say, given to `node`."""
    admin = ("--admin", f"http://127.0.0.1:{node.admin_port}")
    return outputs(*([*command.split(), *admin] for command in commands), folder=folder)


def test_the_released_commands_steer_a_node_of_this_program(
    released: Path, nodes: tuple[Node, Node]
) -> None:
    _, new = nodes
    readings = ("status", "members", "pools", "pins", "heals", "keys list")
    coded = [f"{reading} --json" for reading in readings]
    explained = [f"explain {key}" for key in KEYS[:3]]
    said = run(new, released, *coded, *readings, *explained)
    assert all(map(json.loads, said[: len(coded)]))
    assert all(said)
    assert "s1" in "".join(said[-len(explained) :])
    for orders, state in (
        (["drain s1"], "draining"),
        (["maintenance s1"], "maintenance"),
        (["ready s1", f"unpin {KEYS[0]}", "reload"], "up"),
    ):
        run(new, released, *orders)
        wait_until(lambda state=state: new.backend_states()["s1"] == state, state)


def test_metrics_have_the_names_kinds_and_labels_of_the_released_ones(released: Path) -> None:
    """By the manuals, which tests/manual holds to the code: some show once something fails."""
    before, now = (metrics(page(each, "monitoring/metrics.md")) for each in (released, REPOSITORY))
    assert len(before) >= 30
    for name, (kind, labels) in before.items():
        assert now[name][0] == kind, name
        assert labels <= now[name][1], name


def metrics(manual: str) -> dict[str, tuple[str, set[str]]]:
    """Kind and labels by name."""
    rows = re.findall(r"^\| `(meshlb_\w+)` \| (\w+) \|([^|]*)\|", manual, re.MULTILINE)
    return {name: (kind, set(re.findall(r"\w+", by))) for name, kind, by in rows}


def has_all(node: Node, path: str, wanted: set[str]) -> bool:
    status, answer = node.ask(path)
    return status == 200 and wanted <= places(answer)


def test_answers_and_log_lines_have_all_that_the_released_ones_have(
    released: Path, nodes: tuple[Node, Node]
) -> None:
    old, new = nodes
    paths = re.findall(r"^\| GET \| `(/v1/\w+)`", page(released, "admin-api.md"), re.MULTILINE)
    assert len(paths) >= 7
    queries = {
        "/v1/explain": f"?pool=app&key={next(iter(old.pins()))}",
        "/v1/routes": "?url=http://localhost/",
    }
    # These two answer only after `meshlb invite` and `meshlb rebalance`.
    for path in sorted({*paths} - {"/v1/invitation", "/v1/rebalance"}):
        query = queries.get(path, "")
        status, before = old.ask(path + query)
        assert status == 200
        # Some of it comes with the first comparison of tables.
        wait_until(partial(has_all, new, path + query, places(before)), path)
    first, second = (fields_of_lines(node) for node in nodes)
    assert first <= second


def places(answer: Any, at: str = "") -> set[str]:
    """Where an answer has something; members and secrets have names of their own."""
    if isinstance(answer, dict):
        inner = {re.sub(r"^lb-\d$|^[0-9a-f]{8,}$", "*", key): each for key, each in answer.items()}
        return {at}.union(*(places(each, f"{at}.{key}") for key, each in inner.items()))
    if isinstance(answer, list):
        return {at}.union(*(places(each, f"{at}[]") for each in answer))
    return {at}


def fields_of_lines(node: Node) -> set[str]:
    file = node.folder / "access.jsonl"
    wait_until(
        lambda: file.exists() and "\n" in file.read_text(),
        f"{node.name} has written its access log",
    )
    return set(json.loads(file.read_text().splitlines()[0]))
