"""An operator works through incidents with a browser and the commands, at three real nodes."""

import os
import pty
import re
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.browser.chromium import Page
from tests.browser.dashboard import VISIBLE, confirm, entry, on_a_laptop, shown
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PATIENCE_S, PYTHON, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port

ROOMS = '{ by = "query", name = "room", shared = true }'
USERS = [f"user-{number}" for number in range(60)]


class Site(NamedTuple):
    mesh: Mesh
    servers: dict[str, Backend]
    """The backends by name; each answers 500 while its folder has the file `broken`."""
    page: Page
    """The dashboard of the first node."""
    folder: Path


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    servers = {}
    for name in ("s1", "s2"):
        port = free_port()
        answer = f"if (-f {tmp_path}/{name}/broken) {{ return 500 {name}; }} return 200 {name};"
        server = f"server {{ listen 127.0.0.1:{port}; {answer} }}"
        servers[name] = backends.nginx_with(server, name, tmp_path, port)
    plan = Plan(backends=[*servers.values()], sticky=(HEADER, ROOMS), secret=new_secret())
    mesh = Mesh(tmp_path, plan)
    with ExitStack() as stack:
        for child in (*servers.values(), *mesh.nodes):
            stack.callback(child.kill)
        backends.start(plan.backends)
        mesh.start()
        page = stack.enter_context(on_a_laptop(mesh.nodes[0], tmp_path))
        yield Site(mesh, servers, page, tmp_path)


def get(node: Node, user: str = "", target: str = "/") -> tuple[int, str]:
    """Return the status and the body that a user gets."""
    headers = {"X-Session": user} if user else {}
    request = urllib.request.Request(f"http://127.0.0.1:{node.port}{target}", headers=headers)
    try:
        response = urllib.request.urlopen(request, timeout=PATIENCE_S)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


def visit(mesh: Mesh) -> list[tuple[int, str]]:
    """Let each user send a request; the users are spread over the nodes."""
    return [get(mesh.nodes[number // 20], user) for number, user in enumerate(USERS)]


def button(name: str) -> str:
    return f"document.getElementById('{name}')"


def advice(page: Page, finding: str) -> str:
    """Open "What to do" of a finding, and return all that its entry shows."""
    page.wait_for(f"{entry(finding)} !== undefined")
    page.evaluate(f"{entry(finding)}.querySelector('details').open = true")
    return str(page.evaluate(f"{entry(finding)}.innerText"))


def at_a_terminal(node: Node, *words: str, answer: str) -> tuple[int, str]:
    """Type a command and an answer; return the exit code, and what the terminal shows."""
    terminal, device = pty.openpty()
    argv = [PYTHON, "-m", "meshlb", *words, f"--admin=127.0.0.1:{node.admin_port}"]
    try:
        os.write(terminal, f"{answer}\n".encode())
        streams = {"stdin": device, "stdout": device, "stderr": device}
        done = subprocess.run(argv, check=False, timeout=PATIENCE_S, **streams)
        return done.returncode, os.read(terminal, 4_096).decode()
    finally:
        os.close(terminal)
        os.close(device)


def test_an_operator_ends_the_errors_of_a_backend_and_loses_a_node(site: Site) -> None:
    explain_pasted_keys(site)
    follow_the_advice_on_errors(site)
    be_warned_of_the_last_backend(site)
    count_moves_through_a_restart(site)
    mute_a_dead_backend_until_it_is_back(site)
    see_an_error_go_away(site)
    leave_a_dead_node_by_its_banner(site)


def explain_pasted_keys(site: Site) -> None:
    node, page = site.mesh.nodes[0], site.page
    pins = {" user-0\N{NO-BREAK SPACE}": visit(site.mesh)[0][1]}
    pins["wss://chat.example/ws?v=2&room=a%20b#end"] = get(node, target="/ws?room=a%20b")[1]

    def explain(text: str) -> str:
        page.evaluate("byId('answer').textContent = byId('explain-key').value = ''")
        page.click("explain-key")
        page.type_line(text)
        return str(page.wait_for(shown("answer")))

    for text, backend in pins.items():
        assert explain(text).startswith(f"Pinned to {backend}")
        assert backend in meshlb(node, "explain", text).stdout
    hint = "the pool recognises sessions by X-Session or room"
    assert hint in explain("https://chat.example/lobby")
    assert hint in meshlb(node, "explain", "https://chat.example/lobby").stderr


def follow_the_advice_on_errors(site: Site) -> None:
    node, page = site.mesh.nodes[0], site.page
    for path, body in (
        ("mutes/clocks", {"for_s": 600}),
        ("pools/app/backends/s1/weight", {"weight": 2}),
    ):
        assert node.ask(f"/v1/{path}", method="PUT", body=body)[0] == 200
    finding = "Clients of backend s2 of pool app get errors"
    (site.servers["s2"].folder / "broken").touch()
    is_listed = f"{entry(finding)} !== undefined"
    wait_until(lambda: visit(site.mesh) and page.evaluate(is_listed), "the errors are found")
    text = advice(page, finding)
    page.evaluate("scrollTo(0, 0)")
    page.screenshot(site.folder / "errors.png")
    assert "put it into maintenance with meshlb maintenance BACKEND" in text
    assert "Shortly before" not in text + meshlb(node, "status").stdout

    confirm(page, button("maintenance/app/s2"))
    assert not page.evaluate(shown("order-warning"))
    wait_until(lambda: {*visit(site.mesh)} == {(200, "s1")}, "the errors end")
    wait_until(lambda: visit(site.mesh) and not page.evaluate(is_listed), "the finding ends")
    assert node.ask("/v1/mutes/clocks", method="DELETE")[0] == 200


def be_warned_of_the_last_backend(site: Site) -> None:
    node, page = site.mesh.nodes[0], site.page
    warning = "pool app has no other backend that takes sessions; without s1, its clients get 503"
    page.click("maintenance/app/s1")
    page.wait_for("byId('order').open")
    page.screenshot(site.folder / "last.png")
    assert warning in page.evaluate(shown("order"))
    page.click("order-no")

    code, said = at_a_terminal(node, "maintenance", "s1", answer="n")
    assert (code, warning in said) == (1, True), said
    assert get(node, "user-0") == (200, "s1")


def count_moves_through_a_restart(site: Site) -> None:
    page, other = site.page, site.mesh.nodes[1]
    pins = site.mesh.nodes[0].pins().values()
    moved = sum(epoch for _, epoch, _ in pins)
    assert moved > 20

    def counts() -> list[int]:
        """Return the count of the pool, and that of the events, after asking all nodes again."""
        page.evaluate("clusterMoves.basis = ''; refresh()")
        found = re.findall(r"(\d+) sessions (?:moved|left)", page.evaluate(VISIBLE))
        return [int(count) for count in found]

    wait_until(lambda: counts() == [moved, moved], "all moves are counted")
    other.terminate()
    page.wait_for(f"{VISIBLE}.includes('Sessions that lb-2 moved may be missing')")
    assert counts() == [moved, moved]
    site.mesh.start_again([other])
    wait_until(
        lambda: (
            other.ask("/v1/pools")[1]["pools"][0]["sessions"]["moved"] == {"maintenance": moved}
        ),
        "the restarted node counts all moves",
    )
    assert counts() == [moved, moved]


def mute_a_dead_backend_until_it_is_back(site: Site) -> None:
    node, page, backend = site.mesh.nodes[0], site.page, site.servers["s2"]
    finding = "Backend s2 of pool app is down"
    (backend.folder / "broken").unlink()
    confirm(page, button("order/app/s2"))
    backend.kill()
    text = advice(page, finding)
    assert re.search("Start the backend.*put it into maintenance", text)
    assert not re.search("Host|database", text)
    confirm(page, f"{entry(finding)}?.querySelector('button')")
    wait_until(
        lambda: any(
            event["event"] == "finding started" and finding in event["text"]
            for event in node.ask("/v1/events")[1]["events"]
        ),
        "the finding is an event",
    )

    backends.start([backend])
    idle = entry(f"Still muted: {finding}")
    page.wait_for(f"{idle} !== undefined")
    page.evaluate("scrollTo(0, 0)")
    page.screenshot(site.folder / "mute.png")
    assert "`meshlb unmute backends_down-" in " ".join(meshlb(node, "status").stdout.split())
    confirm(page, f"{idle}.querySelector('button')")
    page.wait_for(f"{idle} === undefined")
    assert site.mesh.nodes[2].ask("/v1/mutes")[1] == {"mutes": []}


def see_an_error_go_away(site: Site) -> None:
    page = site.page
    fail = "sendChange('disk', 'DELETE', ['/v1/mutes/disk'])"  # Somebody else has ended this mute.
    error = f"{VISIBLE}.includes('has no mute')"
    page.evaluate(fail)
    assert page.evaluate(error)
    page.screenshot(site.folder / "fault.png")
    page.click("dismiss")
    assert not page.evaluate(error)

    # Timers run a hundred times as fast, so that the test need not wait half a minute.
    page.evaluate("window.slowly = setTimeout")
    page.evaluate("setTimeout = (call, ms, ...rest) => slowly(call, ms / 100, ...rest)")
    assert page.evaluate(f"{fail}.then(() => {error})")
    page.wait_for(f"!{shown('order-fault')}")
    page.evaluate("setTimeout = slowly")


def leave_a_dead_node_by_its_banner(site: Site) -> None:
    page = site.page
    page.wait_for("document.querySelectorAll('#members a').length === 2")
    site.mesh.nodes[0].signal(signal.SIGKILL)
    page.wait_for(f"{shown('verdict')}.includes('does not answer: the connection failed')")
    page.evaluate("scrollTo(0, 0)")
    page.screenshot(site.folder / "dead.png")
    assert "Open another member: lb-2 lb-3" in page.evaluate(shown("verdict"))
    parts = "[...document.querySelectorAll('main, main *')]"
    dimmed = f"{parts}.filter((it) => getComputedStyle(it).opacity < 1)"
    assert page.evaluate(f"{dimmed}.some((it) => it.querySelector('#pools'))")
    assert not page.evaluate(f"{dimmed}.some((it) => it.querySelector('a'))")

    page.evaluate("document.querySelector('#verdict a').id = 'other'")
    page.click("other")
    page.wait_for(f"{VISIBLE}.includes('lb-2 (this node)')")
