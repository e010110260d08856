"""Links open the dashboard in a real browser, while other sites can do nothing else with a node."""

from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from tests.browser.chromium import Browser, Page
from tests.fakes.servers import Quiet, http_port
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.operating import recent_events

OTHER_SITE = """<!doctype html>
<a id="link" href="{node}/">dashboard</a>
<button id="opener" onclick="window.opened = window.open('{node}/')">open</button>
<form id="form" method="post" action="{node}/v1/reload" target="result"></form>
<iframe name="result"></iframe>
<form method="post" action="{node}/v1/reload"><button id="submit">submit</button></form>
<script>
const loads = (tag, path) => new Promise((done) => document.body.append(Object.assign(
  document.createElement(tag), {{ src: "{node}" + path, onload: () => done(true), onerror: () => done(false) }})));
const reads = (path, options) => fetch("{node}" + path, options).then((it) => it.text(), () => "");
</script>
"""  # noqa: E501  # JavaScript


@contextmanager
def other_site(node_url: str) -> Iterator[str]:
    class Handler(Quiet, BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(OTHER_SITE.format(node=node_url).encode())

    with http_port(Handler) as port:
        yield f"http://localhost:{port}/"


def wait_for_dashboard(page: Page, name: str) -> None:
    members = "document.getElementById('members')?.textContent"
    page.wait_for(f"{members}?.includes('{name} (this node)')")


def test_links_open_the_dashboard_and_other_sites_get_nothing_else(tmp_path: Path) -> None:
    tables = '[[listener]]\nname = "web"\nbind = "127.0.0.1:0"\nroutes = [{ refuse = 403 }]'
    mesh = Mesh(tmp_path, Plan(tables=lambda _: tables, secret=new_secret()), size=2)
    mesh.start()
    try:
        first, second = mesh.nodes
        url = f"http://127.0.0.1:{first.admin_port}"
        with Browser(tmp_path) as browser, other_site(url) as site:
            with browser.open(site) as page:
                page.wait_for("typeof reads !== 'undefined'")
                for path in ("/", "/v1/status", "/metrics"):
                    assert page.evaluate(f"reads('{path}')") == ""
                    assert page.evaluate(f"reads('{path}', {{ mode: 'no-cors' }})") == ""
                    assert not page.evaluate(f"loads('script', '{path}')")
                    assert not page.evaluate(f"loads('img', '{path}')")
                page.evaluate("reads('/v1/reload', { method: 'POST', mode: 'no-cors' })")
                page.evaluate("document.getElementById('form').submit()")
                page.evaluate("loads('iframe', '/')")
                assert page.evaluate("document.body.lastChild.contentDocument") is None
                page.click("submit")
                page.wait_for("document.body?.textContent.includes('cross_origin')")
            assert recent_events(first, "reload") == []

            with browser.open(site) as page:
                page.wait_for("typeof reads !== 'undefined'")
                page.click("link")
                wait_for_dashboard(page, first.name)
                page.wait_for("document.querySelector('#members a') !== null")
                page.evaluate("document.querySelector('#members a').click()")
                wait_for_dashboard(page, second.name)

            with browser.open(site) as page:
                page.wait_for("typeof reads !== 'undefined'")
                page.click("opener")
                page.wait_for("window.opened?.closed")  # The site has lost its handle.
    finally:
        for node in mesh.nodes:
            node.kill()
