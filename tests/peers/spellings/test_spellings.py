"""No spelling of a closed path reaches its page at a real server, and other paths are served."""

from contextlib import closing
from itertools import product
from pathlib import Path

from tests.peers.spellings.generator import OPEN_PAGES
from tests.peers.spellings.restrictions import RESTRICTIONS
from tests.peers.spellings.trial import NODES, Trial

ORDINARY_TARGETS = (
    "/api/v4/projects/group%2Fproject/repository/files/app%2Fmodels%2Fkey%2Erb",
    "/@scope%2fname",
    "/open/page.txt;jsessionid=0A1B.node1?a=%2F..%2Fadmin",
    "/web/2026/https://shop.example/admin/a%2Fb;c",
    "/fetch/https%3A%2F%2Fshop.example%2Fadmin",
    "/wiki/Special%3ASearch/100%25",
    "/wiki/special%3Aexporter",
    "/Administration/",
    "/docs/secret.txt/x",
)
NORMALISING = ("auth-by-path", "strip-prefix", "rewrite")
"""The restrictions whose open route changes the path."""


def test_real_servers_serve_open_pages_and_no_closed_one(shared: Path) -> None:
    """One test for all questions: starting the servers takes longer than most of them."""
    with closing(Trial(shared)) as trial:
        for way in product(NODES, RESTRICTIONS, trial.servers):
            assert trial.get(*way, f"/{OPEN_PAGES[0]}").body == b"open", way

        for node, restriction, target in product(NODES, RESTRICTIONS, ORDINARY_TARGETS):
            arrived = trial.get(node, restriction, "nginx", target).target_at_nginx
            if restriction not in NORMALISING:
                assert arrived == target, (node, restriction)
            elif not target.startswith("/docs/secret.txt"):  # The test's login service closes it.
                assert arrived is not None, (node, restriction, target)

        result = trial.run(seed=0, count=3_000)
    assert result.leaks == []
    assert min(result.without_node.values()) >= 20, result.without_node
