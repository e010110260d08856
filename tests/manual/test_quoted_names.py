"""The log events, metrics and alerts that pages quote exist, since operators alert on them."""

import re
from collections.abc import Iterator
from pathlib import Path

import yaml

from meshlb.monitoring.prometheus.metrics import FAMILIES
from tests.manual.pages import DOCS

ROOT = DOCS.parent
EVENTS = (ROOT / "tests" / "log_events.txt").read_text("utf-8").splitlines()
PAGES = [
    *(ROOT / name for name in ("README.md", "CHANGELOG.md", "UPGRADING.md")),
    *ROOT.glob("protocol/*.md"),
    *DOCS.rglob("*.md"),
]

SPEAKS_OF_THE_LOG = re.compile(r"\b(?<!access )logs?\b")
MESSAGE = re.compile(r"`((?!meshlb )[a-zA-Z][\w,;:'.]*(?: [\w,;:'.…]+)+)`")
"""Several words in code type, without the signs of options and settings."""

NO_LOG_EVENTS = {
    # The values of fields, and other output of meshlb.
    *("a flood of …", "come first", "relayed by the kernel", "sessions moved"),
    *("ROUTE LOST", "Server: meshlb"),
    # The words of other programs.
    *("apt purge meshlb", "cookie NAME prefix", "option httplog", "stats socket"),
}
"""Other quotations that stand in a paragraph about the log."""


def quoted_events(text: str) -> Iterator[str]:
    """Yield the messages that are quoted in the paragraphs about the log."""
    for paragraph in re.sub(r"(?s)```.*?```", "", text).splitlines():
        if SPEAKS_OF_THE_LOG.search(re.sub(r"`[^`]*`|\]\([^)]*\)", "", paragraph)):
            yield from MESSAGE.findall(paragraph)


def is_logged(quoted: str) -> bool:
    """Return whether an event begins with these words; an ellipsis stands for any text."""
    pattern = ".*".join(map(re.escape, quoted.split("…")))
    return any(re.match(pattern, event) for event in EVENTS)


def unknown_names(pattern: str, known: set[str]) -> list[tuple[Path, str]]:
    quoted = {
        (page.relative_to(ROOT), name)
        for page in PAGES
        for name in re.findall(pattern, page.read_text("utf-8"))
    }
    assert quoted
    return sorted((page, name) for page, name in quoted if name not in known)


def test_a_part_of_another_text_is_not_taken_for_an_event() -> None:
    text = "A node logs lines. Each has a message, such as `backend down` or `backend is down`."
    assert [is_logged(quoted) for quoted in quoted_events(text)] == [False, True]


def test_each_quoted_log_event_exists() -> None:
    unknown = {
        (page.name, quoted)
        for page in PAGES
        for quoted in quoted_events(page.read_text("utf-8"))
        if not is_logged(quoted) and quoted not in NO_LOG_EVENTS
    }
    assert sorted(unknown) == [], "quote the start of a line of tests/log_events.txt"


def test_each_quoted_metric_exists() -> None:
    suffixes = {"counter": ["_total"], "gauge": [], "histogram": ["_bucket", "_sum", "_count"]}
    known = {family.name + end for family in FAMILIES for end in ("", *suffixes[family.kind])}
    assert unknown_names(r"(?<![\w/.$-])meshlb_[a-z][a-z_\d]*[a-z\d]\b", known) == []


def test_each_quoted_alert_exists() -> None:
    groups = yaml.safe_load((DOCS / "monitoring" / "alerts.yml").read_text("utf-8"))["groups"]
    known = {rule["alert"] for group in groups for rule in group["rules"]}
    known |= {"MeshlbHeartbeat", "MeshlbTest"}  # Nodes send these to Alertmanager themselves.
    assert unknown_names(r"\bMeshlb[A-Z]\w+", known) == []
