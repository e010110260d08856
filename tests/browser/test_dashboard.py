"""The dashboard in a real browser: a node that asks for its token, and one whose reload fails."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from meshlb.admin import dashboard
from meshlb.monitoring.findings.finding import Finding, Incident, Wording
from meshlb.monitoring.findings.grouping import grouped_views
from meshlb.monitoring.rules.backends import BACKEND_DOWN
from meshlb.views import (
    ClusterLoadView,
    EventGapView,
    FloatingAddressView,
    PoolView,
    SessionsView,
    SplitPoolView,
    SplitView,
    StatusView,
)
from tests.browser.chromium import Browser, Page
from tests.browser.dashboard import VISIBLE, confirm, give_token, shown
from tests.fakes.admin import served
from tests.fakes.certificates import Authority
from tests.fakes.node import FakeNode, make_backend
from tests.fakes.servers import Quiet, in_thread
from tests.peers.harness.backends import accepts
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.ports import free_port

TOKEN = "open-sesame"
SETTINGS = """
[node]
name = "lb-1"

[admin]
bind = "127.0.0.1:{port}"
token_file = "token"

[[listener]]
name = "web"
bind = "127.0.0.1:0"
pool = "app"

[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:9"
"""


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def node(tmp_path: Path, port: int) -> Iterator[Child]:
    (tmp_path / "token").write_text(TOKEN)
    (tmp_path / "reader").write_text("only-look")
    reader = '[[admin.tokens]]\nname = "support"\nrole = "read"\ntoken_file = "reader"\n'
    (tmp_path / "node.toml").write_text(reader + SETTINGS.format(port=port))
    argv = [PYTHON, "-m", "meshlb", "run", str(tmp_path / "node.toml")]
    child = Child("lb-1", argv, tmp_path / "lb-1.log")
    child.start()
    try:
        wait_until(lambda: accepts(port), "the admin API accepts")
        yield child
    finally:
        child.terminate()


def test_the_dashboard_asks_for_the_token_says_what_is_wrong_and_drains_a_backend(
    node: Child, port: int, tmp_path: Path
) -> None:
    with Browser(tmp_path) as browser, browser.open(f"http://127.0.0.1:{port}/") as page:
        give_token(page, "guess")
        page.wait_for(f"{shown('token-fault')}.includes('wrong token')")
        give_token(page, TOKEN)
        page.wait_for("document.getElementById('ask-token').hidden")
        page.wait_for(f"{shown('members')}.includes('lb-1 (this node)')")
        page.wait_for(f"{shown('pools')}.includes('connection refused')")
        page.wait_for(f"{shown('verdict')}.includes('pool app is up, so clients get 503 since')")
        page.wait_for(f"{shown('trouble')}.includes('s1 is down (127.0.0.1:9: connection refused')")
        page.wait_for(f"{shown('listeners')}.includes('any host and path pool app')")

        button = "order/app/s1"
        page.command(
            "Emulation.setDeviceMetricsOverride",
            width=360,
            height=740,
            deviceScaleFactor=1,
            mobile=True,
        )
        assert page.evaluate("document.documentElement.scrollWidth") == 360
        box = page.evaluate(f"document.getElementById('{button}').getBoundingClientRect().toJSON()")
        assert box["right"] <= 360
        assert box["bottom"] <= 740
        page.click(button)
        page.wait_for("document.getElementById('order').open")
        assert "Drain s1 of pool app on all nodes?" in page.evaluate(shown("order-text"))
        page.click("order-no")
        page.wait_for("!document.getElementById('order').open")
        assert "set by an operator at" not in page.evaluate(shown("pools"))

        confirm(page, f"document.getElementById('{button}')")
        page.wait_for(f"{shown('pools')}.includes('set by an operator at lb-1')")
        page.wait_for(f"{shown(button)} === 'Serve again'")
        page.wait_for(f"{shown('events')}.includes('An operator at lb-1 drained backend s1')")

        confirm(page, f"document.getElementById('{button}')")
        page.wait_for(f"{shown(button)} === 'Drain'")
        assert "get no backend" in page.evaluate(shown("order-fault"))

        with (tmp_path / "node.toml").open("a") as settings:
            settings.write("wait = 1\n")
        os.kill(node.pid, signal.SIGHUP)
        page.wait_for(f"{shown('trouble')}.includes('pool.app.backend[0].wait')")

        mute_and_begin_maintenance(page)

        page.click("filter")
        page.type_line("nothing")
        page.wait_for(f"{shown('pools')}.includes('No pool or backend matches')")
        page.wait_for(f"{shown('listeners')}.includes('No listener or route matches')")
        page.wait_for(f"{shown('events')}.includes('No event matches')")


def mute_and_begin_maintenance(page: Page) -> None:
    assert "Correct what meshlb check lists" in page.evaluate(shown("trouble"))
    mute = "document.querySelector('[data-finding^=reload_failed]')"
    for next_text in ("Unmute", "Mute"):
        page.evaluate(f"{mute}.click()")
        page.wait_for("document.getElementById('order').open")
        page.click("order-yes")
        page.wait_for(f"{mute}?.textContent === '{next_text}'")

    confirm(page, "document.getElementById('maintenance/app/s1')")
    page.wait_for(f"{shown('events')}.includes('put backend s1 of pool app into maintenance')")


def test_without_its_token_the_dashboard_says_where_it_is_and_shows_nothing_else(
    node: Child, port: int, tmp_path: Path
) -> None:
    with Browser(tmp_path) as browser, browser.open(f"http://127.0.0.1:{port}/") as page:
        page.wait_for("document.getElementById('ask-token')?.hidden === false")
        lines = [line for line in page.evaluate(VISIBLE).splitlines() if line]
        assert lines[:3] == ["meshlb", "This node requires its admin token", "Admin token"]
        assert "sudo cat /etc/meshlb/token" in page.evaluate(VISIBLE)
        assert "Members" not in page.evaluate(VISIBLE)
        give_token(page, TOKEN)
        page.wait_for(f"{VISIBLE}.includes('Members')")

        page.evaluate("sessionStorage.setItem('meshlb-token', 'that of yesterday')")
        page.wait_for(f"{VISIBLE}.includes('wrong token')")
        assert "Members" not in page.evaluate(VISIBLE)

        give_token(page, "only-look")
        page.wait_for(f"{VISIBLE}.includes('Members')")
        assert page.evaluate("document.querySelectorAll('button.order').length") == 0
        assert "Read-only token Log out" in page.evaluate(VISIBLE)
        assert "Actions" not in page.evaluate(shown("pools"))
        page.screenshot(tmp_path / "reader.png")

        page.click("log-out")
        page.wait_for(f"{VISIBLE}.includes('This node requires its admin token')")
        assert page.evaluate("[sessionStorage.length, byId('token').value]") == [0, ""]
        assert "s1" not in page.evaluate("document.body.textContent.split('use strict')[0]")
        assert "Log out" not in page.evaluate(VISIBLE)


def test_an_open_page_still_works_when_the_last_release_answers_it(
    node: Child, port: int, tmp_path: Path
) -> None:
    with Browser(tmp_path) as browser, browser.open(f"http://127.0.0.1:{port}/") as page:
        give_token(page, TOKEN)
        page.wait_for(f"{VISIBLE}.includes('Members')")
        # 0.10.0 has neither that path nor that field.
        page.evaluate("""
            window.realFetch = fetch;
            fetch = async (url, options) => {
              const response = await realFetch(url.replace("/impact", "/unknown"), options);
              const { idle_mutes, ...body } = await response.json();
              return Response.json(body, response);
            };
            refresh()""")
        confirm(page, "document.getElementById('order/app/s1')")
        page.wait_for(f"{shown('pools')}.includes('set by an operator at lb-1')")


def test_the_dashboard_asks_again_for_a_token_that_a_browser_cannot_send(
    node: Child, port: int, tmp_path: Path
) -> None:
    with Browser(tmp_path) as browser, browser.open(f"http://127.0.0.1:{port}/") as page:
        give_token(page, f"{TOKEN}\N{HORIZONTAL ELLIPSIS}")
        page.wait_for(f"{shown('token-fault')}.includes('wrong token')")
        give_token(page, TOKEN)
        page.wait_for(f"{VISIBLE}.includes('Members')")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_the_dashboard_says_as_of_when_it_is_once_the_node_is_silent(
    tmp_path: Path, port: int, number: signal.Signals
) -> None:
    text = SETTINGS.format(port=port).replace('token_file = "token"', "")
    (tmp_path / "node.toml").write_text(text)
    argv = [PYTHON, "-m", "meshlb", "run", str(tmp_path / "node.toml")]
    node = Child("lb-1", argv, tmp_path / "lb-1.log")
    node.start()
    wait_until(lambda: accepts(port), "the admin API accepts")
    with Browser(tmp_path) as browser, browser.open(f"http://127.0.0.1:{port}/") as page:
        # The link "Members" can show while the page loads, before the node has answered.
        page.wait_for(f"{VISIBLE}.includes('lb-1 (this node)')")
        node.signal(number)
        page.wait_for(f"{VISIBLE}.includes('This node does not answer')")
        page.wait_for(f"{VISIBLE}.includes('What you see is from')")
        assert "Members" in page.evaluate(VISIBLE)
    node.kill()


@contextmanager
def answering(status: int, body: str, *, page_class: str = "") -> Iterator[str]:
    """A server that has the page, and this answer to all that the page asks; its address."""
    html = dashboard.page(is_read_only=page_class == "reader")

    class Handler(Quiet, BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            is_page = self.path == "/"
            content = (html if is_page else body).encode()
            self.send_response(200 if is_page else status)
            self.send_header("Content-Type", "text/html")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    with in_thread(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) as server:
        yield f"http://127.0.0.1:{server.server_port}/"


@pytest.mark.parametrize(
    ("status", "body", "page_class", "told"),
    [
        (
            403,
            '{"error": {"message": "only root may"}}',
            "",
            "This node refused the request: only root may",
        ),
        (401, '{"error": {"message": "no token"}}', "reader", "it cannot read the file"),
        (502, "<h1>Bad Gateway</h1>", "", "not from a meshlb node (status 502)"),
        (200, "", "", "not from a meshlb node (status 200)"),
    ],
    ids=["another user", "a reader without the node's token", "a proxy in between", "nothing"],
)
def test_the_dashboard_says_why_it_has_nothing_to_show(
    tmp_path: Path, status: int, body: str, page_class: str, told: str
) -> None:
    with (
        answering(status, body, page_class=page_class) as address,
        Browser(tmp_path) as browser,
        browser.open(address) as page,
    ):
        page.wait_for(f"{VISIBLE}.includes({json.dumps(told)})")
        text = page.evaluate(VISIBLE)
        assert not [word for word in ("Asking", "Members", "Admin token") if word in text]


def test_a_failing_backend_is_not_up_and_its_finding_has_nodes_and_causes(tmp_path: Path) -> None:
    class Failing(FakeNode):
        def pools(self) -> tuple[PoolView, ...]:
            pool = super().pools()[0]
            return (replace(pool, backends=(replace(pool.backends[0], failing="5xx"),)),)

    finding = Finding(
        "error",
        "errors",
        Wording("Clients fail"),
        causes=("<b>a push",),
        incident=Incident(nodes=("lb-2",)),
    )
    node = Failing(more_findings=(finding,))
    with served(node) as address, Browser(tmp_path) as browser, browser.open(address) as page:
        page.wait_for("document.querySelector('#pools .failing') !== null")
        assert "0 of 1 up" in page.evaluate(shown("pools"))
        assert "Cause: <b>a pushseen at lb-2" in page.evaluate(shown("trouble"))


def test_the_names_in_a_group_of_findings_are_not_taken_for_markup(tmp_path: Path) -> None:
    findings = [BACKEND_DOWN(pool="<b>app", backend=name, reason="<b>") for name in ("<b>", "s2")]
    started = [each.with_incident(since="2026-01-02T03:04:05Z") for each in findings]

    class Grouping(FakeNode):
        def status(self) -> StatusView:
            return replace(super().status(), findings=grouped_views(started, lambda pool: {}))

    with served(Grouping()) as at, Browser(tmp_path) as browser, browser.open(at) as page:
        page.wait_for(f"{VISIBLE}.includes('2 backends of pool <b>app are down')")
        assert "Backend s2 of pool <b>app is down <b>" in page.evaluate(shown("trouble"))
        assert page.evaluate("document.querySelector('b')") is None


def test_a_certificate_is_expiring_only_if_the_status_says_so(tmp_path: Path, port: int) -> None:
    hour = timedelta(hours=1)
    periods = {
        "short-lived": (-hour, 7 * hour),
        "overdue": (-7 * hour, hour),
        "yearly": (-8_000 * hour, 100 * hour),
    }
    authority = Authority(tmp_path)
    text = SETTINGS.format(port=port).replace('token_file = "token"', "")
    for name, (begins, ends) in periods.items():
        files = authority.sign(name, begins=begins, ends=ends)
        for bind in (free_port(), free_port()):  # Two listeners with one file share its finding.
            text += f'[[listener]]\nname = "p{bind}"\nbind = "127.0.0.1:{bind}"\npool = "app"\n'
            text += f'tls = {{ cert = "{files.cert}", key = "{files.key}" }}\n'
    (tmp_path / "node.toml").write_text(text)
    argv = [PYTHON, "-m", "meshlb", "run", str(tmp_path / "node.toml")]
    node = Child("lb-1", argv, tmp_path / "lb-1.log")
    node.start()
    try:
        wait_until(lambda: accepts(port), "the admin API accepts")
        with Browser(tmp_path) as browser, browser.open(f"http://127.0.0.1:{port}/") as page:
            page.wait_for(f"{VISIBLE}.includes('expires soon')")
            rows = "[...document.querySelectorAll('#certificates tbody tr')]"
            cells = "(row) => [row.cells[0].innerText, row.querySelector('.state').innerText]"
            states = dict(page.evaluate(f"{rows}.map({cells})"))
            assert states == {"short-lived": "valid", "overdue": "expiring", "yearly": "expiring"}
            trouble = page.evaluate(shown("trouble"))
            assert [trouble.count(name) for name in periods] == [0, 1, 1]
    finally:
        node.terminate()


def test_charts_begin_with_the_time_that_there_is(tmp_path: Path) -> None:
    node = FakeNode()
    with served(node) as address, Browser(tmp_path) as browser, browser.open(address) as page:
        page.wait_for("document.querySelector('#traffic svg polyline') !== null")
        assert len(node.traffic.points()) == 2
        assert page.evaluate(shown("traffic-title")) == "Requests of the last 20 seconds"
        box = "document.querySelector('#traffic svg').getAttribute('viewBox')"
        assert page.evaluate(box) == "0 0 1 100"
        assert "shed" not in page.evaluate(shown("traffic"))
        assert page.evaluate(shown("traffic-scope")) == "2 of 3 nodes"
        assert page.evaluate(shown("traffic-gaps")).startswith(
            "lb-3 is not counted: it is dead · lb-2 is counted since"
        )
        axes = "[...document.querySelectorAll('#traffic .axis')].map((axis) => axis.innerText)"
        requests, times, *_ = map(str.split, page.evaluate(axes))
        assert requests == ["20", "10", "0"]
        assert [each[-2:] for each in times] == ["55", "00", "05"]
        point = "{at: 0, requests_per_s: 1, errors_per_s: 0, wait_p95_s: 2.5, shed_per_s: 40}"
        nodes = "{counted: [], missing: {}, older: []}"
        overloaded = f"{{traffic: [{point}], nodes: {nodes}, since: {{}}}}"
        drawn = page.evaluate(f"showTraffic({overloaded}), {shown('traffic')}")
        assert "Wait of queued clients peak 2.5 s95 % below 2.5 s" in drawn
        assert "Clients shed per second peak 40now 40" in drawn


def test_the_dashboard_shows_who_has_each_floating_address_and_takes_no_text_for_markup(
    tmp_path: Path,
) -> None:
    node = FakeNode()
    node.backends_down = {"<b>app</b>": ("s1",)}
    node.names_elsewhere = ('"><b>x1</b>',)
    node.logged.add("info", "node started", {"node": "<b>lb-1</b>"})
    node.addresses = {
        "10.0.0.101": FloatingAddressView(
            holder="lb-2", since="2026-01-02T03:04:05+00:00", why_not="<b>no</b> such network"
        ),
        "10.0.0.102": FloatingAddressView(holder=None, why_not=""),
        "10.0.0.103": FloatingAddressView(holder="lb-1", also_at="02:00:00:00:00:09", why_not=""),
    }
    with served(node) as address, Browser(tmp_path) as browser, browser.open(address) as page:
        page.wait_for("document.getElementById('floating')?.hidden === false")
        page.wait_for(f"{shown('addresses')}.includes('10.0.0.101lb-22 Jan 2026')")
        page.wait_for(f"{shown('addresses')}.includes('<b>no</b> such network')")
        page.wait_for(f"{shown('addresses')}.includes('10.0.0.102none')")
        page.wait_for(f"{shown('addresses')}.includes('another machine: 02:00:00:00:00:09')")
        assert all("<b>" in page.evaluate(shown(each)) for each in ("trouble", "pools", "events"))
        assert page.evaluate("document.querySelector('b')") is None


def test_a_split_shows_its_shares_and_a_backend_the_connections_of_all_nodes(
    tmp_path: Path,
) -> None:
    pools = tuple(
        SplitPoolView(name=name, weight=weight, configured_weight=1, share=weight / 4)
        for name, weight in (("stable", 3), ("canary", 1))
    )
    split = SplitView(name="canary+stable", routes=("web",), override=None, pools=pools)

    class Splitting(FakeNode):
        def status(self) -> StatusView:
            return replace(super().status(), splits=(split,))

        def pools(self) -> tuple[PoolView, ...]:
            busy = replace(make_backend("s1"), cluster=ClusterLoadView(connections=37))
            sessions = SessionsView(known=9, new=1, keyless=0, moved={"down": 2})
            return (PoolView(name="stable", balance="random", backends=(busy,), sessions=sessions),)

    with served(Splitting()) as at, Browser(tmp_path) as browser, browser.open(at) as page:
        page.wait_for(f"{VISIBLE}.includes('75 % stable weight 3, in the file 1')")
        assert "25 % canary weight 1 ·" in page.evaluate(VISIBLE)
        cell = "document.querySelector('[data-label=connections]').textContent"
        assert page.evaluate(cell).startswith("37")
        sticky = "90 % of 10 requests with a known session · 2 sessions moved (down: 2)"
        assert sticky in page.evaluate(VISIBLE)


def test_members_show_their_load_and_a_failure_is_one_event(tmp_path: Path) -> None:
    class Uneven(FakeNode):
        async def with_details(self, members):
            own, other, dead = members
            return (
                replace(own, requests_per_s=12.5, connections=7, cpu_cores=1.5),
                replace(other, condition="drained", admin_url="https://lb-2.example/"),
                replace(dead, admin_url="javascript:0"),
            )

    node = Uneven()
    node.logged.add("warning", "backend is down", {"pool": "a", "backend": "s1", "reason": "503"})
    for name in ("s1", "s1", "s2"):
        fields = {"id": name, "text": f"Backend {name} of pool a is down"}
        node.logged.add("info", "finding started", fields)
    with served(node) as at, Browser(tmp_path) as browser, browser.open(at) as page:
        page.wait_for("document.querySelector('#members .drained') !== null")
        assert "Requests/s12.5Connections7CPU150 %" in page.evaluate(shown("members"))
        assert "CPUunknown" in page.evaluate(shown("members"))
        links = "[...document.querySelectorAll('#members a')].map((each) => each.href)"
        assert page.evaluate(links) == ["https://lb-2.example/"]
        events = page.evaluate(shown("events"))
        assert (events.count("s1"), events.count("s2")) == (1, 1)


def test_the_events_have_the_moves_of_all_nodes_as_text(tmp_path: Path) -> None:
    node = FakeNode()
    node.event_gaps = (EventGapView(node="lb-3", text="", is_loss=True),)
    for _ in range(206):
        node.moved_sessions.add("<b>app", "s1", "down", 1e9)
    with served(node) as at, Browser(tmp_path) as browser, browser.open(at) as page:
        page.wait_for("document.querySelector('#events li') !== null")
        events = page.evaluate(shown("events"))
        assert "412 sessions left s1, which was down (pool <b>app)" in events
        assert "Sessions that lb-3 moved may be missing" in events
        assert "206" not in events
