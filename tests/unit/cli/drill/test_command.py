import json
import os
import re
import signal
import socket
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from meshlb.cli.drill.command import drill
from meshlb.model import BackendState
from tests.fakes.node import FakeNode
from tests.unit.cli.conftest import Invoke, one_line
from tests.unit.cli.drill.conftest import Door

FEW = ("--pool", "app", "--sessions", "4", "--rate", "30", "--timeout=60", "--max-gap=600")


def test_a_drill_without_violations_is_exit_0_and_names_itself(ask: Invoke, door: Door) -> None:
    result = ask("drill", *FEW, "--url", door.url, "--seconds", "1")
    assert result.exit_code == 0, result.stderr
    assert re.match(r"watch, pool app: \d+ s through 1 node\n", result.stdout)
    assert "no violations" in result.stdout
    assert result.stderr == ""
    assert door.agents == {"meshlb-drill"}


@pytest.mark.parametrize(
    ("whose", "host"), [("sessions", "shop.test"), ("same-address", "127.0.0.1")]
)
def test_the_sites_name_is_resolved_for_the_clients_and_with_their_check_for_the_sessions(
    ask: Invoke, door: Door, monkeypatch: pytest.MonkeyPatch, whose: str, host: str
) -> None:
    def getaddrinfo(_: object, *arguments: Any, **options: Any) -> Any:
        return look_up("127.0.0.1", *arguments, **options)

    look_up, port = socket.getaddrinfo, door.server_port
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    options = f"--url=shop.test:{port}", f"--max-gap-for={whose}", "--seconds=1", "--json"
    report = json.loads(ask("drill", *FEW, *options).stdout)
    assert (report["passed"], report["warnings"]) == (True, [])
    assert report["load"]["urls"] == [f"http://{host}:{port}"]
    assert report["client_waits"]["same-address"]["address"] == f"127.0.0.1:{port}"


def test_a_drill_warns_of_an_address_of_the_site_that_it_cannot_reach(
    ask: Invoke, door: Door, monkeypatch: pytest.MonkeyPatch
) -> None:
    def getaddrinfo(host: Any, *arguments: Any, **options: Any) -> Any:
        hosts = ["127.0.0.1", "::1"] if host == b"shop.test" else [host]
        return [entry for each in hosts for entry in look_up(each, *arguments, **options)]

    look_up = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    site = f"--url=shop.test:{door.server_port}", "--max-gap-for=same-address"
    result = ask("drill", *FEW, *site, "--source=127.0.0.1", "--seconds=1")
    assert result.exit_code == 0, result.stderr
    assert "warning: the site's address ::1 was not tested" in result.stdout


def test_a_drill_warns_of_a_name_in_the_hosts_file(
    ask: Invoke, door: Door, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    look_up = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *a, **k: look_up("127.0.0.1", *a, **k))
    (tmp_path / "hosts").write_text("127.0.0.1 lb-1 Shop.test\n")
    monkeypatch.setattr("meshlb.net.dns.hosts_file.HOSTS", tmp_path / "hosts")
    result = ask("drill", *FEW, f"--url=shop.test:{door.server_port}", "--seconds=1")
    assert "warning: shop.test is in this machine's /etc/hosts" in result.stdout


def test_a_session_that_two_nodes_send_elsewhere_is_exit_1(
    ask: Invoke, node: FakeNode, door: Door
) -> None:
    def split(count: int) -> None:
        if count == 20:
            node.pinned["session-1"] = "s2"

    door.on_request = split
    result = ask("drill", *FEW, "--url", door.url, "--seconds", "4", "--json")
    assert result.exit_code == 1, result.stderr
    told = json.loads(result.stdout)
    assert told["violations"] == [{"session": 1, "what": "pinned to s1 and to s2 at the same time"}]
    assert (told["sessions"], told["affected"], told["rehomed"]) == (4, 1, 1)


@pytest.mark.parametrize("scenario", ["drain", "maintenance"])
def test_a_drill_sets_the_backends_state_and_restores_it(
    ask: Invoke, node: FakeNode, door: Door, scenario: str
) -> None:
    seen = set()
    door.on_request = lambda count: seen.add(node.states.get("s2"))
    result = ask("drill", scenario, "s2", *FEW, "--url", door.url, "--hold", "1")
    assert result.exit_code == 0, result.stderr
    assert BackendState.MAINTENANCE in seen or BackendState.DRAINING in seen
    assert node.states == {"s2": BackendState.UP}


def test_ctrl_c_ends_a_drill_early_with_its_order_taken_back_and_a_report(
    ask: Invoke, node: FakeNode, door: Door
) -> None:
    def interrupt(count: int) -> None:
        if node.states.get("s2") is BackendState.DRAINING:
            door.on_request = lambda count: None
            os.kill(os.getpid(), signal.SIGINT)

    door.on_request = interrupt
    result = ask("drill", "drain", "s2", *FEW, "--url", door.url, "--hold", "3600")
    assert result.exit_code == 0, result.stderr
    assert "no violations" in result.stdout
    assert node.states == {"s2": BackendState.UP}


def test_a_backend_that_is_out_of_service_or_not_there_is_left_alone(
    ask: Invoke, node: FakeNode, door: Door
) -> None:
    def refused(backend: str) -> str:
        result = ask("drill", "drain", backend, *FEW, "--url", door.url)
        assert result.exit_code == 1
        return one_line(result)

    assert refused("s9").endswith("the pool 'app' has no backend 's9'")
    node.states["s1"] = BackendState.MAINTENANCE
    assert refused("s1").endswith("s1 is already out of service: maintenance")
    assert refused("s2").endswith("s2 is the only backend of the pool 'app' that is up")
    assert node.states == {"s1": BackendState.MAINTENANCE}
    assert door.requests == 0


@pytest.mark.parametrize("status", [500, 503])
def test_a_node_that_does_not_serve_is_exit_1_with_a_failed_report(
    ask: Invoke, door: Door, tmp_path: Path, status: int
) -> None:
    door.status = status
    result = ask("drill", *FEW, "--url", door.url, f"--report={tmp_path}/drill.html")
    assert result.exit_code == 1
    assert one_line(result) == f"meshlb: {door.url}: status {status}"
    assert "<strong>Failed</strong>" in (tmp_path / "drill.html").read_text()
    assert f"status {status}" in (tmp_path / "drill.html").read_text()


def test_a_fault_after_which_sessions_are_sent_to_the_login_fails_and_no_report_has_a_secret(
    ask: Invoke, door: Door, tmp_path: Path
) -> None:
    fault = tmp_path / "fault"
    door.on_request = lambda count: setattr(door, "status", 302 if fault.exists() else 200)
    commands = f"--fault=touch {fault} && echo hunter2", f"--repair=rm {fault}", "--hold=1"
    files = f"--report={tmp_path}/drill.html", f"--junit={tmp_path}/drill.xml"
    url = door.url.replace("://", "://ann:hunter2@") + "/?key=hunter2"
    result = ask("drill", *FEW, "--url", url, *commands, *files, "--json")
    assert result.exit_code == 1, result.stderr
    told = json.loads(result.stdout)
    assert [check["name"] for check in told["checks"] if not check["passed"]] == ["responses"]
    assert {each["what"] for each in told["violations"]} == {"got status 302 after 200"}
    assert not fault.exists()
    assert "hunter2" not in result.output
    for name in ("drill.html", "drill.xml"):
        assert "got status 302 after 200" in (tmp_path / name).read_text()
        assert not re.search(r"hunter2|session-\d", (tmp_path / name).read_text())


@pytest.mark.parametrize("name", ["INT", "TERM", "HUP"])
def test_a_signal_ends_the_fault_with_its_repair_and_a_fault_without_effect_fails(
    ask: Invoke, door: Door, tmp_path: Path, name: str
) -> None:
    commands = f"--fault=kill -{name} $PPID", f"--repair=touch {tmp_path}/repaired", "--hold=3600"
    result = ask("drill", *FEW, "--url", door.url, *commands)
    assert (tmp_path / "repaired").exists()
    assert result.exit_code == 1, result.stderr
    assert "the drill was stopped before --hold was over" in result.stdout
    assert "the fault had no effect on the cluster" in result.stdout
    assert "no violations" not in result.stdout


def test_no_fault_is_caused_if_the_drill_fails_without_it_or_cannot_write_its_report(
    ask: Invoke, door: Door, tmp_path: Path
) -> None:
    arguments = "drill", *FEW, "--url", door.url, f"--fault=touch {tmp_path}/fault"
    unwritable = ask(*arguments, f"--junit={tmp_path}/missing/drill.xml")
    assert (unwritable.exit_code, door.requests) == (2, 0)
    assert "cannot write the report" in one_line(unwritable)
    door.on_request = lambda count: setattr(door, "status", 500 if count == 2 else 200)
    failing = ask(*arguments)
    assert failing.exit_code == 1
    assert "the fault was not caused" in failing.stderr
    assert not (tmp_path / "fault").exists()


@pytest.mark.parametrize(
    "arguments",
    [
        ["leave"],
        ["drain"],
        ["watch", "s1"],
        ["--url", "ftp://x"],
        ["--rate", "0"],
        ["--sessions", "100000"],
        ["drain", "s1", "--hold", "1"],
        ["--fault", "true", "--hold", "1"],
        ["--repair", "true"],
        ["--fault", " "],
        ["drain", "s1", "--fault", "true"],
        ["--max-gap", "nan"],
        ["--report", "same", "--junit", "./same"],
    ],
)
def test_wrong_usage_is_exit_2(ask: Invoke, arguments: list[str]) -> None:
    result = ask("drill", "--pool", "app", *arguments)
    assert result.exit_code == 2
    one_line(result)


@pytest.mark.parametrize("option", ["--rate", "--seconds", "--hold", "--timeout", "--max-gap"])
def test_nan_is_not_a_number_in_any_range(ask: Invoke, option: str) -> None:
    result = ask("drill", option, "nan")
    assert (result.exit_code, "not nan" in one_line(result)) == (2, True)


def test_the_pool_is_that_of_the_host_and_path_which_are_asked_for(ask: Invoke, door: Door) -> None:
    few = ("--sessions", "4", "--rate", "30", "--timeout=60", "--max-gap=600", "--url", door.url)
    result = ask("drill", *few, "--seconds", "1", "--path", "/a", "--host", "shop.example")
    assert result.exit_code == 0, result.stderr
    assert "pool app" in result.stdout
    refused = ask("drill", *few, "--host", "two.example")
    assert refused.exit_code == 2
    assert "name the pool with --pool" in refused.stderr


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (["--room-size=5"], "needs as many --sessions"),
        (["--room-size=2", "--no-sticky"], "leave out --no-sticky"),
        (["--client-key=a.key"], "give --client-cert"),
        (["--client-cert=missing.pem"], "missing.pem"),
    ],
)
def test_rooms_and_certificates_that_cannot_work_are_exit_2(
    ask: Invoke, door: Door, options: list[str], error: str
) -> None:
    result = ask("drill", *FEW, "--url", door.url.replace("http", "https"), *options)
    assert result.exit_code == 2
    assert error in result.stderr


def test_the_clients_of_a_room_at_two_backends_are_exit_1(
    ask: Invoke, node: FakeNode, door: Door
) -> None:
    class Apart(dict[str, str]):
        def __setitem__(self, key: str, backend: str) -> None:
            super().__setitem__(key, "s2" if self else backend)

    def interrupt(count: int) -> None:
        if count in (30, 36):  # The second signal ends the wait for the room.
            os.kill(os.getpid(), signal.SIGINT)

    node.pinned, door.on_request = Apart(), interrupt
    result = ask("drill", *FEW, "--url", door.url, "--room-size=2")
    assert result.exit_code == 1
    assert "1 of 2 rooms ended up at several backends (s1 and s2)" in result.stdout


@pytest.mark.parametrize("is_local", [True, False])
def test_only_an_unreachable_local_node_gets_advice(monkeypatch, is_local) -> None:
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{not_listening.getsockname()[1]}"
        variables = {"MESHLB_ADMIN": url} if is_local else {}
        monkeypatch.setattr("meshlb.cli.options.read_variables", lambda: variables)
        monkeypatch.setattr("meshlb.cli.options.advice_for_unreachable_node", lambda: "start it")
        monkeypatch.setenv("MESHLB_ADMIN", url)
        result = CliRunner().invoke(drill, ["--pool", "app"])
    assert "cannot be reached" in result.output
    assert ("start it" in result.output) == is_local


@pytest.mark.parametrize(("source", "pool"), [("127.0.9.1", "other"), ("127.0.9.2", "app")])
def test_the_pool_is_that_of_the_route_for_the_sessions_source(
    ask: Invoke, door: Door, source: str, pool: str
) -> None:
    flags = f"--url={door.url}/staff", f"--source={source}", "--no-sticky", "--seconds=1"
    result = ask("drill", "--sessions=2", "--timeout=60", "--json", *flags)
    assert json.loads(result.stdout)["pool"] == pool
