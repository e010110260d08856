"""The tests that documents name are there, and what documents list is all that there is."""

import ast
import base64
import dataclasses
import functools
import importlib
import re
import subprocess
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from meshlb.cli.commands import main
from meshlb.cli.setup.joining import OWN_FILE_TEMPLATE
from meshlb.config import load, parse
from meshlb.core.membership.timings import PROFILES
from tests.manual.markdown import GENERATED
from tests.peers.harness.backends import require
from tests.peers.harness.history import RELEASES

TESTS = Path(__file__).parent
DOCS = TESTS.parent / "docs"
PROTOCOL = TESTS.parent / "protocol"
RULE = re.compile(r"^- \*\*([A-Z]\d+)\*\* ", re.MULTILINE)


@functools.cache
def functions_of(path: Path) -> set[str]:
    """The names of all functions of a file, also those in classes."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    functions = (ast.FunctionDef, ast.AsyncFunctionDef)
    return {node.name for node in ast.walk(tree) if isinstance(node, functions)}


def is_there(file: str, test: str) -> bool:
    return (TESTS / file).is_file() and test in functions_of(TESTS / file)


PROMISES: dict[str, dict[str, list[str]]] = tomllib.loads(
    (TESTS / "promises.toml").read_text(encoding="utf-8")
)


def plain(text: str) -> str:
    """Markdown as it is read: no code, no bold type, and of a link its words."""
    return re.sub(r"[`*]", "", re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", text))


@pytest.mark.parametrize("page", PROMISES)
def test_every_promise_is_on_its_page_and_every_test_that_holds_it_exists(page: str) -> None:
    text = plain((DOCS / f"{page}.md").read_text(encoding="utf-8"))
    assert PROMISES[page]
    assert [words for words in PROMISES[page] if text.count(words) != 1] == []
    tests = {test for held_by in PROMISES[page].values() for test in held_by}
    assert sorted(test for test in tests if not is_there(*test.split("::"))) == []
    assert [words for words, held_by in PROMISES[page].items() if not held_by] == []


def sections(page: str) -> dict[str, str]:
    """The text below each heading of a page, as it is read."""
    text = plain((DOCS / f"{page}.md").read_text(encoding="utf-8"))
    return dict(re.findall(r"^#+ (.+)\n((?:(?!#+ ).*\n)*)", text, re.MULTILINE))


def test_every_guarantee_and_every_invariant_has_a_test() -> None:
    page = sections("../protocol/guarantees")
    guarantees = [
        promise
        for heading, text in page.items()
        if not heading.startswith("Not promised")
        for promise in re.findall(r"^- (.+)$", text, re.MULTILINE)
    ]
    invariants = re.findall(r"^\| \d+ \| (.+) \|$", sections("architecture")["Invariants"], re.M)
    assert len(guarantees) > 40
    assert len(invariants) > 10
    words = [*PROMISES["../protocol/guarantees"], *PROMISES["architecture"]]
    bare = [each for each in guarantees + invariants if not any(some in each for some in words)]
    assert bare == [], "name tests for them in tests/promises.toml"


def constant(path: str) -> float:
    """The number that a dotted path below `meshlb` leads to."""
    value: Any = importlib.import_module("meshlb")
    for name in path.split("."):
        if not hasattr(value, name):
            importlib.import_module(f"{value.__name__}.{name}")
        value = getattr(value, name)
    return float(value)


TIMES = {
    "silent for a second": ("core.pins.claimer.CLAIM_TIMEOUT_S", 1),
    "pins of the last second": ("node.disk.upkeep.SYNC_EVERY_S", 1),
    "a quarter of a second after it has asked": ("redis.clients.liveness.GAVE_UP_S", 0.25),
    "knows within 2 s": ("core.membership.timings.LAN.suspicion_s", 2),
    "a second for every three": ("cluster.pins.anti_entropy.DIGEST_PEERS_MAX", 3),
    "one member every 30 s": ("cluster.pins.anti_entropy.COMPARE_EVERY_S", 30),
    "wait at most ten seconds": ("cluster.pins.anti_entropy.EXPEDITED_S_MAX", 10),
    "have another second": ("net.deadlines.GRACE_S", 1),
    "a tenth of such a time-out": ("net.own_time.STEPS", 10),
    "Up to seven members": ("core.consensus.electorate.VOTERS_MAX", 7),
    "after half a minute": ("core.consensus.list_planner.LONG_ABSENCE_S", 30),
    "no majority for 15 s": ("core.consensus.majority_watch.ABANDON_CLUSTER_AFTER_S", 15),
    "have waited four seconds": ("core.consensus.list_planner.WAIT_FOR_FOUNDERS_S", 4),
}
"""What the guarantees say of times, and the constant that each of them is."""


@pytest.mark.parametrize("words", TIMES)
def test_the_times_of_the_guarantees_are_those_of_the_code(words: str) -> None:
    path, said = TIMES[words]
    assert words in (PROTOCOL / "guarantees.md").read_text(encoding="utf-8")
    assert constant(path) == said


def test_the_limits_that_the_architecture_lists_are_those_of_the_code() -> None:
    text = (DOCS / "architecture.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| ([\d,]+)( KiB)? [^|]* \| `([\w.]+)` \|", text, re.MULTILINE)
    assert len(rows) > 4
    said = {path: int(n.replace(",", "")) * (1024 if kib else 1) for n, kib, path in rows}
    assert said == {path: constant(path) for path in said}


# The protocol ------------------------------------------------------------------------------


@cache
def rules() -> list[str]:
    """All rules of the specification, as scenarios cite them: the file and the number."""
    return [
        f"{path.stem} {number}"
        for path in sorted((PROTOCOL / "spec").glob("*.md"))
        for number in RULE.findall(path.read_text(encoding="utf-8"))
    ]


@cache
def shown() -> set[str]:
    """The rules that scenarios cite."""

    def cited(value: Any) -> Iterator[str]:
        if isinstance(value, dict):
            yield from value.get("shows", ())
            for inner in value.values():
                yield from cited(inner)
        elif isinstance(value, list):
            for inner in value:
                yield from cited(inner)

    files = (PROTOCOL / "scenarios").glob("*.toml")
    return {rule for file in files for rule in cited(tomllib.loads(file.read_text("utf-8")))}


@cache
def held() -> dict[str, list[str]]:
    """The rules that `coverage.toml` names tests for."""
    index = tomllib.loads((PROTOCOL / "coverage.toml").read_text(encoding="utf-8"))
    return {
        f"{file} {number}": tests
        for file, numbers in index.items()
        for number, tests in numbers.items()
    }


def test_no_two_rules_of_a_specification_have_one_number() -> None:
    assert len(rules()) == len(set(rules())) > 100


def test_every_rule_is_shown_by_a_scenario_or_held_by_a_named_test() -> None:
    bare = [rule for rule in rules() if rule not in shown() and rule not in held()]
    assert bare == [], "cite them in protocol/scenarios, or name a test in protocol/coverage.toml"


def test_whatever_is_shown_or_held_is_a_rule() -> None:
    assert sorted((shown() | held().keys()) - set(rules())) == []


def test_every_test_that_the_index_of_rules_names_exists() -> None:
    missing = [
        f"{rule}: {test}"
        for rule, tests in held().items()
        for test in tests
        if not is_there(*test.split("::"))
    ]
    assert missing == []


def test_the_timings_of_the_specification_are_those_of_the_code() -> None:
    text = (PROTOCOL / "spec" / "membership.md").read_text(encoding="utf-8")
    _, _, table = text.partition("## Timings")
    names = re.findall(r"^\| \| `(\w+)` \| `(\w+)` \| `(\w+)` \|$", table, re.MULTILINE)[0]
    rows = re.findall(r"^\| `(\w+)`: .*" + 3 * r" \| ([\d.]+)" + r" \|$", table, re.MULTILINE)
    said = {
        name: {field: float(values[place]) for field, *values in rows}
        for place, name in enumerate(names)
    }
    assert said == {name: dataclasses.asdict(timings) for name, timings in PROFILES.items()}


CITED = re.compile(
    r"\b((?:docs(?:/adr|/reference)?|protocol/spec)/[\w-]+\.md)((?:(?:,| and) \"[\w ]+\")*)"
)


def test_every_page_and_section_that_a_module_names_is_there() -> None:
    lost = []
    for module in sorted((TESTS.parent / "meshlb").rglob("*.py")):
        for name, sections in CITED.findall(module.read_text(encoding="utf-8")):
            page = TESTS.parent / name
            there = set(anchors(page)) if page.is_file() else set()
            cited = re.findall(r"\"(.+?)\"", sections)
            if not there or {each.lower().replace(" ", "-") for each in cited} - there:
                lost.append(f"{module.name}: {name}{sections}")
    assert lost == []


# Quotations --------------------------------------------------------------------------------

QUOTING = sorted(
    page.relative_to(TESTS.parent)
    for pattern in ("README.md", "docs/**/*.md", "docs/monitoring/*.yml", "docker/*.yaml")
    for page in TESTS.parent.glob(pattern)
    # These quote the files of other proxies, or the log of an old release.
    if page.name not in ("coming-from.md", "common-jobs.md")
)
NOT_A_MESSAGE = re.compile(
    r"[=/{\[(]"  # settings, paths and code
    r"|^(meshlb|make|python|pip|ss|systemctl|sysctl|ulimit|chmod|nc) "
    r"|^(apt|docker|kubectl|helm|redis-cli) "
    r"|(^| )--?[a-zA-Z]"  # options of commands
    r"|^[A-Z][\w-]+: "  # header fields
    r"|^[A-Z\d ]+$"  # Redis commands
)
NOT_IN_THE_SOURCE = {
    # From the system, OpenSSL and Python.
    "permission denied",
    "wrong version number",
    "Not Found",
    "Watchdog timeout",
    "if self.backlog",
    # From the files of HAProxy, nginx and Apache.
    *("Host $host", "proxy_pass_request_headers off", "redirect scheme"),
    *("balance source", "bind :::80", "cookie NAME insert", "cookie NAME prefix"),
    *("sticky cookie NAME", "balance uri", "hash $uri", "hash $request_uri", "stick on path"),
    *("http-check disable-on-404", "$request_uri ~ secret"),
    *("proxy_set_header Host $host;", "proxy_set_header X-Forwarded-Host $host;"),
    *("ProxyPreserveHost On", "RequestHeader unset X-Forwarded-Host"),
    # Put together from several values.
    "expected '*'",
    "ready yes",
    "keys install",
    "www NS lb-1.shop.example.",
}


@cache
def texts_of_the_source() -> str:
    """All string literals of meshlb except docstrings, one in each line."""
    texts = []
    for module in (TESTS.parent / "meshlb").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(module.read_text(encoding="utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts += [
            node.value
            for node in nodes
            if isinstance(node, ast.Constant)
            and isinstance(node.value, str)
            and node not in docstrings
        ]
    return "\n".join(texts)


@pytest.mark.parametrize("page", QUOTING, ids=str)
def test_every_message_that_a_page_quotes_is_in_the_source(page: Path) -> None:
    text = re.sub(r"```.*?```", "", (TESTS.parent / page).read_text("utf-8"), flags=re.DOTALL)
    quoted = [each for each in re.findall(r"`([^`\n]+)`", text) if " " in each]
    # A message is put together at an ellipsis, a number, a colon, and after a Redis error code.
    parts = {
        part.strip(" :")
        for message in quoted
        if not NOT_A_MESSAGE.search(message)
        for part in re.split(r"…|: | \d+ |^[A-Z]{3,} (?=[a-z])", message)
    }
    lost = {part for part in parts - NOT_IN_THE_SOURCE if part not in texts_of_the_source()}
    assert sorted(lost) == [], "quote the present text, with … for its variable parts"


# Links -------------------------------------------------------------------------------------

PAGES = sorted(
    page.relative_to(TESTS.parent)
    for folder in (".", "docs", "docs/*", "docker", "protocol", "protocol/*", "tests", "tests/*")
    for page in TESTS.parent.glob(f"{folder}/*.md")
)
LINK = re.compile(r"\]\(([^)#\s]*)(?:#([^)\s]+))?\)")


@functools.cache
def anchors(page: Path) -> list[str]:
    """What the headings of a page are called in links."""
    text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    words = [re.sub(r"[^\w\- ]", "", heading.lower()) for heading in headings]
    return [word.replace(" ", "-") for word in words]


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_every_link_of_a_page_leads_somewhere(page: Path) -> None:
    path = TESTS.parent / page
    lost = []
    for target, anchor in LINK.findall(path.read_text(encoding="utf-8")):
        if "://" in target:
            continue
        to = path.parent / target if target else path
        if not to.exists() or (anchor and anchor not in anchors(to)):
            lost.append(f"{target}#{anchor}")
    assert lost == []


MANUAL = sorted([*DOCS.glob("*.md"), *DOCS.glob("monitoring/*.md")])
OTHER_CHANGES = DOCS / "where-to-change.md"


def test_no_two_headings_of_a_page_have_the_same_anchor() -> None:
    repeated = {
        f"{page.name}#{anchor}"
        for page in MANUAL
        for anchor in anchors(page)
        if anchors(page).count(anchor) > 1
    }
    assert sorted(repeated) == [], "a link would lead to the first of them"


def test_the_index_leads_to_every_page_of_the_manual() -> None:
    index = DOCS / "README.md"
    listed = {DOCS / target for target, _ in LINK.findall(index.read_text(encoding="utf-8"))}
    pages = {*MANUAL, *DOCS.glob("reference/*.md")}
    missing = pages - listed - {index}
    assert sorted(page.name for page in missing) == [], "give them a row in docs/README.md"


RELEASE_NUMBERS = "|".join([r"0\.[2-9]\.\d", *map(re.escape, RELEASES)])
OLDER_RELEASE = re.compile(
    rf"(?<![\w.])(?:{RELEASE_NUMBERS})(?!\.?\d)"  # not a part of an IP address
    r"|\b(?:[Rr]eleases?|meshlb) (?:up to |before )?\d+\.\d+"
    r"|\b[Oo]lder (?:node|member)"
)


def mentions_of_releases(page: str) -> list[str]:
    """Return the words that name a release, outside of examples and the program's own help."""
    prose = re.sub(r"```.*?```", "", GENERATED.sub("", page), flags=re.DOTALL)
    return OLDER_RELEASE.findall(prose)


def test_a_caveat_about_a_release_is_told_from_other_numbers() -> None:
    caveats = "Not before 0.7.0. Older nodes wait, as in releases up to 0.4."
    assert mentions_of_releases(caveats) == ["0.7.0", "Older node", "releases up to 0.4"]
    assert mentions_of_releases("10.0.5.1 takes 0.5 s.\n```\nmeshlb 0.7.0\n```") == []


def test_the_manual_has_no_caveats_about_older_releases() -> None:
    found = [
        f"{page.relative_to(TESTS.parent)}: {words}"
        for page in (*MANUAL, PROTOCOL / "guarantees.md")
        if page != OTHER_CHANGES
        for words in mentions_of_releases(page.read_text(encoding="utf-8"))
    ]
    assert found == [], "move them to UPGRADING.md"


def test_every_page_that_the_alerts_or_the_packages_name_is_there() -> None:
    files = [*DOCS.glob("monitoring/*.yml"), *(TESTS.parent / "docker").rglob("*")]
    named = {
        (TESTS.parent / page, anchor)
        for file in files
        if file.is_file()
        for page, anchor in re.findall(
            r"\b(docs/[\w/.-]+\.md)(?:#([\w-]+))?", file.read_text("utf-8", errors="replace")
        )
    }
    assert named
    lost = [(to, at) for to, at in named if not to.is_file() or (at and at not in anchors(to))]
    assert lost == []


def listed_changes(page: Path) -> dict[str, str]:
    """Return the list of files for each kind of change, by its heading."""
    return dict(re.findall(r"^### (.+)\n\n((?:- .+\n)*)", page.read_text("utf-8"), re.MULTILINE))


def test_each_change_that_is_likely_to_come_names_the_files_to_begin_with() -> None:
    common, others = listed_changes(TESTS.parent / "CONTRIBUTING.md"), listed_changes(OTHER_CHANGES)
    assert len(common) == 10, f"a first day needs ten; the others go into {OTHER_CHANGES.name}"
    assert others
    assert [change for change, files in (common | others).items() if not LINK.search(files)] == []


def test_the_smallest_forward_proxy_is_good() -> None:
    page = (DOCS / "forward-proxy.md").read_text("utf-8")
    smallest = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)[0]
    (listener,) = parse(smallest, directory=DOCS).listeners
    assert listener.protocol == "forward"


def test_the_complete_file_for_automatic_certificates_passes_the_check(tmp_path: Path) -> None:
    section = (DOCS / "tls.md").read_text("utf-8").partition("## Automatic certificates")[2]
    text = re.findall(r"```toml\n(.*?)```", section, re.DOTALL)[0]
    config = tmp_path / "node.toml"
    config.write_text(text.replace("/var/lib/meshlb", "data"))
    result = CliRunner().invoke(main, ["check", str(config)])
    assert (result.exit_code, result.output) == (0, f"{config}: good\n")
    assert any(listener.tls and listener.tls.acme for listener in load(config).listeners)


def test_the_configuration_of_the_readme_is_good(tmp_path: Path) -> None:
    readme = (TESTS.parent / "README.md").read_text("utf-8")
    (text,) = re.findall(r"```toml\n(.*?)```", readme, re.DOTALL)
    for name in ("secret", "token"):
        (tmp_path / name).write_bytes(base64.b64encode(bytes(32)))
    assert CliRunner().invoke(main, ["make-ca", "--folder", str(tmp_path)]).exit_code == 0
    config = tmp_path / "node.toml"
    config.write_text(text.replace("/etc/meshlb/secret", "secret"))
    (tmp_path / "own.toml").write_text(OWN_FILE_TEMPLATE.format(address="10.0.0.1"))
    settings = load(config)
    assert list(settings.pools) == ["app"]
    assert settings.admin.tls is not None, "a push of this file would undo the TLS of `init`"


def test_the_unit_for_systemd_is_good() -> None:
    require("systemd-analyze")
    unit = DOCS / "meshlb.service"
    found = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)], capture_output=True, text=True
    )
    faults = [line for line in found.stderr.splitlines() if unit.name in line]
    assert [line for line in faults if "is not executable" not in line] == []


@pytest.mark.parametrize(
    ("words", "path", "said"),
    [
        ("64 unfinished", "cluster.transport.links.HALF_OPEN_MAX", 64),
        ("for 5 s each", "cluster.transport.links.HANDSHAKE_TIMEOUT_S", 5),
        ("1,024 streams", "cluster.transport.links.LINKS_MAX", 1_024),
        ("256 members", "core.membership.members.MEMBERS_MAX", 256),
        ("1,024 peers", "wire.limits.REPLAY_SENDERS_MAX", 1_024),
        ("cancel 2,000", "proxy.http2.flood_limits.CANCELLED_MAX", 2_000),
        ("128 more per second", "proxy.http2.flood_limits.CANCELLED_PER_S", 128),
        ("once a minute", "cluster.transport.links.REFUSAL_LOG_EVERY_S", 60),
        ("once a minute", "proxy.logs.failure_log.LOG_EVERY_S", 60),
        ("after ten seconds", "redis.clients.login_deadline.LOGIN_TIMEOUT_S", 10),
    ],
)
def test_the_limits_on_strangers_are_those_of_the_code(words: str, path: str, said: int) -> None:
    assert words in (PROTOCOL / "security.md").read_text(encoding="utf-8")
    assert constant(path) == said
