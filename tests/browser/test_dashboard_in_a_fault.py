"""A machine with a backend in nine pools dies: what a laptop's browser and the commands show.

With `MESHLB_SCREENSHOT=docs/images/dashboard.png`, the first test takes the manual's picture;
`pngquant --force --ext .png` then makes it small.
"""

import json
import os
import urllib.request
from pathlib import Path
from typing import Any

from tests.browser.chromium import Page
from tests.browser.dashboard import HEIGHT, WIDTH, confirm, entry, on_a_laptop
from tests.browser.nine_pools import POOLS, nine_pools
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import outputs
from tests.peers.harness.mesh import Node

BACKENDS_DOWN = "9 backends at 127.0.0.12 are down"
REDUNDANCY_LOST = "9 pools have lost their redundancy"


def is_on_screen(page: Page, element: str) -> bool:
    box = page.evaluate(f"{element}.getBoundingClientRect().toJSON()")
    return bool(0 <= box["top"] < box["bottom"] <= HEIGHT and box["right"] <= WIDTH)


def findings(node: Node, kind: str) -> list[dict[str, Any]]:
    return [each for each in node.ask("/v1/findings")[1]["findings"] if each["kind"] == kind]


def muted_ids(node: Node) -> set[str]:
    return {mute["target"] for mute in node.ask("/v1/mutes")[1]["mutes"]}


def visit(nodes: list[Node]) -> None:
    """Let six clients with cookies ask each node for each pool."""
    for _ in range(6):
        client = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        for pool in POOLS:
            for node in nodes:
                client.open(f"http://127.0.0.1:{node.port}/{pool}").close()


def shows_requests(page: Page, nodes: list[Node]) -> bool:
    """Send requests, and return whether the page has a rate for the cluster and for each member."""
    visit(nodes)
    rates = "#figures div:nth-child(3) dd, #members dl div:first-child dd"
    return bool(
        page.evaluate(
            f"[...document.querySelectorAll('{rates}')].every((each) => each.innerText > 0)"
        )
    )


def test_a_laptop_shows_a_dead_machine_as_one_finding_above_its_backends(tmp_path: Path) -> None:
    with nine_pools(tmp_path, machines=3, nodes=3) as (mesh, machines):
        node = mesh.nodes[0]
        visit(mesh.nodes)
        with on_a_laptop(node, tmp_path) as page:
            assert is_on_screen(page, "document.getElementById('traffic-title')")
            machines[1].kill()
            page.wait_for(f"{entry(BACKENDS_DOWN)}?.innerText.includes('lb-1, lb-2, lb-3')")
            page.wait_for("document.querySelectorAll('#pools .down').length === 9")
            wait_until(lambda: shows_requests(page, mesh.nodes), "the other machines serve")
            page.screenshot(Path(os.environ.get("MESHLB_SCREENSHOT", tmp_path / "dashboard.png")))

            assert is_on_screen(page, "document.getElementById('findings')")
            assert is_on_screen(page, "document.querySelector('#pools .down').closest('tr')")
            assert BACKENDS_DOWN in page.evaluate("document.getElementById('verdict').innerText")
            ids = {finding["id"] for finding in findings(node, "backends_down")}
            assert len(ids) == 9
            folded = page.evaluate("document.body.innerText")
            assert [each for each in ids if each in folded] == []
            page.evaluate(f"{entry(BACKENDS_DOWN)}.querySelector('.covered summary').click()")
            page.evaluate("refresh()")  # The group stays open.
            unfolded = page.evaluate("document.body.innerText")
            assert {each for each in ids if each in unfolded} == ids

            mute_the_group_and_unmute_it_in_parts(page, mesh.nodes[1], ids)


def mute_the_group_and_unmute_it_in_parts(page: Page, other_node: Node, ids: set[str]) -> None:
    question = confirm(page, f"{entry(BACKENDS_DOWN)}?.querySelector(':scope > button')")
    assert question == f"Mute the 9 findings of “{BACKENDS_DOWN}” for an hour, on all nodes?"
    wait_until(lambda: muted_ids(other_node) == ids, "each finding is muted")
    page.wait_for(f"{entry(BACKENDS_DOWN)}?.innerText.includes('Unmute all')")

    page.evaluate(f"{entry(BACKENDS_DOWN)}.querySelector('.covered').open = true")
    confirm(page, f"{entry(BACKENDS_DOWN)}.querySelector('.covered button')")
    rest = entry("8 backends at 127.0.0.12 are down")
    page.wait_for(f"{rest}?.innerText.includes('muted until')")
    assert "muted" not in page.evaluate(f"{entry('Backend web2 of pool')}.innerText")

    confirm(page, f"{rest}.querySelector(':scope > button')")
    wait_until(lambda: not muted_ids(other_node), "no finding is muted")


def test_the_loss_of_one_of_two_machines_is_two_lines_for_people_and_18_findings_for_programs(
    tmp_path: Path,
) -> None:
    with nine_pools(tmp_path, machines=2, nodes=1) as (mesh, machines):
        (node,) = mesh.nodes
        machines[1].kill()
        wait_until(lambda: len(findings(node, "redundancy")) == 9, "redundancy is lost")
        with on_a_laptop(node, tmp_path) as page:
            assert is_on_screen(page, entry(BACKENDS_DOWN))
            assert is_on_screen(page, entry(REDUNDANCY_LOST))
            assert is_on_screen(page, "document.querySelector('#pools .down').closest('tr')")

        commands = ("status", "top", "status --all", "status --json")
        admin = ("--admin", f"http://127.0.0.1:{node.admin_port}")
        status, top, listed, as_json = outputs(*([*each.split(), *admin] for each in commands))
        rows = [" ".join(line.split()).partition(":")[0] for line in status.splitlines()]
        assert {f"backends down {BACKENDS_DOWN}", f"redundancy {REDUNDANCY_LOST}"} <= {*rows}
        assert "[backends_down-" not in status
        assert top.splitlines()[0] == f"{BACKENDS_DOWN} · {REDUNDANCY_LOST}"

        single = [*findings(node, "backends_down"), *findings(node, "redundancy")]
        assert len(single) == 18
        assert [each["id"] for each in single if f"[{each['id']}]" not in listed] == []
        for answer in (json.loads(as_json), node.status()):
            shapes = {each["id"]: [*each] for each in answer["findings"]}
            assert [shapes.get(each["id"]) for each in single] == [[*each] for each in single]
