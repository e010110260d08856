"""The manual's rules for WebDriver, Gradio's API and SockJS work at two nodes before Express."""

import json
import re
import subprocess
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness import socketio
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.commands import command
from tests.peers.harness.recipes import Recipe, code, code_blocks, two_servers
from tests.peers.harness.round_robin import round_robin

ACCEPTS_ALL = {"Accept-Encoding": "gzip, deflate, br, zstd"}
JOBS = 20


def send(method: str, port: int, path: str) -> httpx.Response:
    """Send one request without cookies, which accepts the codings of a browser."""
    url = f"http://127.0.0.1:{port}{path}"
    return httpx.request(method, url, headers=ACCEPTS_ALL, timeout=None, trust_env=False)


@pytest.mark.parametrize("workers", [0, 2])
def test_webdriver_commands_reach_their_session_although_express_prefers_brotli(
    start_mesh: StartMesh, tmp_path: Path, workers: int
) -> None:
    servers = socketio.start_jobs_servers(tmp_path)
    recipe = code_blocks("Ids that a POST returns", "toml", REPOSITORY / "docs/stickiness.md")[0]
    rules = re.findall(r"\{.*\}", recipe)
    here, there = start_mesh(backends=servers, sticky=rules, size=2, workers=workers).ports
    assert send("POST", servers[0].port, "/session").headers["Content-Encoding"] == "br"
    for base in ("", "/wd/hub"):
        created = [send("POST", here, f"{base}/session") for _ in range(JOBS)]
        assert {response.headers["Content-Encoding"] for response in created} == {"gzip"}
        for response in reversed(created):
            session = response.json()["value"]["sessionId"]
            reply = send("GET", there, f"{base}/session/{session}/title")
            assert (reply.status_code, reply.headers["Content-Encoding"]) == (200, "br")


def test_a_client_of_gradios_api_gets_its_result_without_cookies(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    recipe = Recipe("Gradio", two_servers("10.0.1.{}:7860", socketio.start_jobs_servers(tmp_path)))
    here, there = recipe.ports(start_mesh(tables=recipe.tables, size=2), 80)
    jobs = [send("POST", here, "/gradio_api/call/greet").json()["event_id"] for _ in range(JOBS)]
    results = [send("GET", there, f"/gradio_api/call/greet/{job}") for job in reversed(jobs)]
    assert [result.status_code for result in results] == [200] * JOBS


def test_sockjs_clients_without_cookies_keep_their_server(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    recipe = Recipe("SockJS", two_servers("10.0.1.{}:3000", socketio.start_jobs_servers(tmp_path)))
    ports = recipe.ports(start_mesh(tables=recipe.tables, size=2), 80)
    with round_robin([SimpleNamespace(door=("127.0.0.1", port)) for port in ports]) as front:
        argv = ["node", "sockjs_clients.mjs", str(front.port), "8"]
        argv += ["xhr-streaming", "xhr-polling", "eventsource", "websocket"]
        answers = json.loads(subprocess.check_output(argv, cwd=socketio.FOLDER))
    assert {tuple(servers) for servers in answers} == {("s1",) * 5, ("s2",) * 5}


@pytest.mark.parametrize(
    ("rule", "advice"),
    [
        ('by = "url-path", regex = "^/session/[^/]+", learn = "id"', "put the id in parentheses"),
        ('by = "cookie", name = "JSESSIONID"', 'write `by = "app-cookie"`'),
    ],
)
def test_check_warns_of_a_miswritten_rule_and_exits_with_0(
    tmp_path: Path, rule: str, advice: str
) -> None:
    path = tmp_path / "node.toml"
    path.write_text(re.sub(r"sticky = .*", f"sticky = [{{ {rule} }}]", code("SockJS", "toml")))
    checked = command("check", str(path))
    assert (checked.returncode, advice in checked.stdout + checked.stderr) == (0, True), checked
