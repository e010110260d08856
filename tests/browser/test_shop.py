"""The demo's shop in a real browser, while the node it came through is killed, and its backend."""

import os
import re
import signal
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.browser.chromium import Browser, Page
from tests.fakes.certificates import Files
from tests.peers.harness.backends import accepts
from tests.peers.harness.child import PYTHON, Child, wait_until

SAID = ["Is anybody here?", "My words live in one backend's memory.", "<b>1 < 2</b>"]

TWO_MORE_SOCKETS = """
    Promise.all([1, 2].map(() => new Promise((opened) => {
        new WebSocket(`wss://${location.host}/chat`).onopen = opened;
    }))).then(() => true)
"""


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Child]:
    """`meshlb demo`, whole; what a test kills there comes back for the next one."""
    argv = [PYTHON, "-m", "meshlb", "demo", "--no-kill", "--no-browser", "--clients", "3"]
    child = Child("demo", argv, tmp_path_factory.mktemp("demo") / "log")
    child.start()
    try:
        wait_until(
            lambda: "shop in a browser" in child.output() or not child.is_running, "the demo is up"
        )
        assert child.is_running, child.output()
        yield child
        assert child.terminate() == 0, "a simulated client lost its backend without cause"
    finally:
        child.kill()


def text(page: Page, name: str) -> str:
    return str(page.evaluate(f"document.getElementById('{name}').textContent"))


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_the_chat_page_finds_its_backend_again_after_its_node_is_killed(
    demo: Child, tmp_path: Path, scheme: str
) -> None:
    address = address_of(demo, scheme)
    port = int(address.strip("/").rpartition(":")[2])
    believed = [certificate_at(port, tmp_path)] if scheme == "https" else []
    with Browser(tmp_path, believed=believed) as browser, browser.open(address) as page:
        page.wait_for("document.getElementById('send')?.disabled === false")
        protocol = page.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol")
        assert protocol == ("h2" if scheme == "https" else "http/1.1")
        if scheme == "https":
            # Chromium may close its connections just after its start, and opens spare ones.
            page.evaluate("fetch(location.href).then((response) => response.text())")
            before = connections_at(port)
            page.evaluate(TWO_MORE_SOCKETS)
            assert connections_at(port) == before, "the page and its WebSockets share a connection"
        backend, node = text(page, "backend"), text(page, "node")
        assert node == "lb-1"
        for count, line in enumerate(SAID, 1):
            page.evaluate("document.getElementById('text').focus()")
            page.type_line(line)
            page.wait_for(f"document.getElementById('remembered').textContent === '{count}'")
        mine = "[...document.querySelectorAll('li.mine')].map((item) => item.lastChild.textContent)"
        assert page.evaluate(mine) == SAID

        os.kill(pid_of(demo, node), signal.SIGKILL)
        page.wait_for("document.getElementById('reconnections').textContent === '1'")

        assert text(page, "node") != node
        assert text(page, "backend") == backend
        assert page.evaluate(mine) == SAID
        assert page.evaluate("document.getElementById('story').className") == "good"


def test_the_visitor_is_signed_in_at_the_next_backend_with_all_that_was_in_the_basket(
    demo: Child, tmp_path: Path
) -> None:
    with Browser(tmp_path) as browser, browser.open(address_of(demo, "http")) as page:
        page.wait_for("document.getElementById('send')?.disabled === false")
        backend, name = text(page, "backend"), text(page, "name")
        for thing, basket in (("tea", "tea"), ("honey", "tea, honey"), ("tea", "2 × tea, honey")):
            buttons = "[...document.querySelectorAll('#goods button')]"
            page.evaluate(f"{buttons}.find((each) => each.textContent === '+ {thing}').click()")
            page.wait_for(f"document.getElementById('basket').textContent === '{basket}'")

        os.kill(pid_of(demo, backend), signal.SIGKILL)
        page.wait_for("document.getElementById('reconnections').textContent === '1'")

        assert text(page, "backend") != backend
        assert (text(page, "name"), text(page, "basket")) == (name, "2 × tea, honey")
        assert page.evaluate("document.getElementById('story').className") == "good"
        page.screenshot(Path(os.environ.get("MESHLB_SCREENSHOT", tmp_path / "shop.png")))


def address_of(demo: Child, scheme: str) -> str:
    """The chat page at the first node, as the demo says it, once clients may come there."""
    (address,) = re.findall(rf"shop in a browser .*?({scheme}://\S+/)\s", demo.output())
    port = int(address.strip("/").rpartition(":")[2])
    wait_until(lambda: accepts(port), "the node is back")
    return str(address)


def certificate_at(port: int, folder: Path) -> Files:
    """What a node of the demo shows."""
    file = folder / "shown.pem"
    file.write_text(ssl.get_server_certificate(("127.0.0.1", port)))
    return Files(file, file)


def connections_at(port: int) -> int:
    """How many clients are connected to a port of this machine."""
    lines = Path("/proc/net/tcp").read_text().splitlines()[1:]
    places = [line.split()[1:4] for line in lines]
    return sum(local.endswith(f":{port:04X}") and state == "01" for local, _, state in places)


def pid_of(demo: Child, name: str) -> int:
    """The pid that the demo says it gave a node or backend."""
    started = re.findall(rf"{name} starts, pid (\d+)", demo.output())
    assert started, demo.output()
    return int(started[-1])
