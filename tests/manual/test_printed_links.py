"""The pages that programs, alert rules and charts name still have what they are named for."""

import re
import subprocess

import pytest

from tests.manual.pages import DOCS
from tests.peers.harness import history
from tests.peers.harness.backends import require

PRINTED = {
    "configuration.md": "\n## `[node]`\n",
    "containers.md": "To change the file or the release",
    "dns-round-robin.md": "\n## Choose a method\n",
    "kubernetes.md": "](annotations.md#the-configmap)",
    "monitoring/README.md": "`MeshlbFinding`",
    "moving.md": "\n## Stick tables\n",
    # The help of a metric names "the manual's page on performance".
    "performance.md": "\n## What runs compiled\n",
    "rooms.md": "\n## From HAProxy or nginx\n",
    "secrets.md": "\n## If another tool owns the files\n",
    # test_verdict.py checks that each kind of finding has its heading there.
    "troubleshooting.md": "\n## Findings\n",
}
"""Each page with something that its readers look for. Never remove one: old programs stay."""

ONLY_IN_THE_SOURCE = {
    *("admin-api.md", "annotations.md", "architecture.md", "commands.md", "steering.md"),
    *("stickiness.md", "monitoring/metrics.md", "monitoring/outages.md", "redis-commands.md"),
    *("CHANGELOG.md", "UPGRADING.md", "replication.md", "TransportProtocols.md"),
    "reference/stickiness.md",
}
"""Names in the docstrings and build scripts of releases, which users do not see."""

SHIPPED = ("meshlb", "docker", "docs/*.yml", "docs/*grafana.json", "docs/*.service", ":!*.md")

# No release prints the target of a Markdown link: `meshlb options` keeps only its words.
NOT_PRINTED = re.compile(r"\]\([^)]*\)|\S*(://|protocol/|adr/)\S*")


@pytest.mark.parametrize("page", PRINTED)
def test_a_page_that_a_release_names_is_there(page: str) -> None:
    assert PRINTED[page] in (DOCS / page).read_text("utf-8")


@pytest.mark.parametrize("commit", [*history.RELEASES.values(), "HEAD"])
def test_a_release_names_no_other_page_and_no_anchor(commit: str) -> None:
    require("git")
    command = ["git", "grep", "-h", "-F", ".md", commit, "--", *SHIPPED]
    found = subprocess.run(command, cwd=DOCS.parent, capture_output=True, text=True, timeout=120)
    if found.returncode > 1:
        pytest.skip("the history is not here")
    names = re.findall(r"[\w/.-]+\.md\b(?:#[\w-]+)?", NOT_PRINTED.sub("", found.stdout))
    # alerts.yml names the README.md in its own folder.
    pages = {re.sub("^(?=README)", "monitoring/", name).removeprefix("docs/") for name in names}
    assert pages
    assert sorted(pages - PRINTED.keys() - ONLY_IN_THE_SOURCE) == [], "add them to a list"
