"""The bench `https` gets its answers from every proxy, and counts no failure as a success."""

import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tests.bench.debian_root import update_copy
from tests.bench.frame import LOAD_CORE, PROXY_CORE, chosen, rows_named
from tests.bench.https import ROWS, Stage, measure_row
from tests.bench.https_load import PAGE, Load, clients_of
from tests.bench.proxies import PROXIES, haproxy, nginx, side_by_side
from tests.peers.harness.backends import require

FIRST_VISITS = Load(connections=2, keeps_cookies=False)


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    require("cc", "haproxy", "nginx")
    if not Path("/usr/include/openssl/ssl.h").exists():
        pytest.skip("libssl-dev is not installed")
    if not {LOAD_CORE, PROXY_CORE} <= os.sched_getaffinity(0):
        pytest.skip("benches need two cores")
    return Stage.set_up(tmp_path)


@pytest.mark.parametrize("name", ["h2-6", "new-resumed", "wss-h2", "nocookie-h2", "grpc", "upload"])
def test_a_row_has_a_figure_for_each_proxy_that_can_serve_it(stage: Stage, name: str) -> None:
    row = replace(ROWS[name], load=replace(ROWS[name].load, connections=2))
    kinds = chosen("haproxy,nginx,meshlb", PROXIES)
    figures = measure_row(stage, name, row, kinds, rounds=1, seconds=0.05)
    measured = {kind for kind, each in figures.items() if each.cpu_us > 0}
    assert measured == kinds.keys() - ({"nginx"} if name == "wss-h2" else set())


@pytest.mark.parametrize("http2", [False, True])
def test_a_wrong_status_or_size_ends_the_bench(stage: Stage, http2: bool) -> None:
    load = replace(FIRST_VISITS, http2=http2)
    (proxy,) = side_by_side(
        stage.root,
        {"haproxy": haproxy},
        stage.origins,
        files=stage.files,
        http2=True,
        frontend="http-request return status 500 content-type text/plain "
        f"string {'x' * PAGE.answer_bytes} if {{ method DELETE }}",
    ).values()
    with clients_of(proxy, load, stage.root) as clients:
        assert clients.run(0).requests >= load.connections
    for request, complaint in (
        (replace(PAGE, method="DELETE"), "expected (success|status 200)"),
        (replace(PAGE, answer_bytes=101), "expected .* 101 bytes"),
    ):
        with (
            clients_of(proxy, replace(load, request=request), stage.root) as clients,
            pytest.raises(SystemExit, match=complaint),
        ):
            clients.run(0)


def test_a_session_that_is_not_resumed_ends_the_bench(stage: Stage) -> None:
    (proxy,) = side_by_side(
        stage.root,
        {"nginx": nginx},
        stage.origins,
        files=stage.files,
        http="ssl_session_tickets off;",
    ).values()
    load = replace(FIRST_VISITS, closes=True, resumes=True)
    with clients_of(proxy, load, stage.root) as clients, pytest.raises(SystemExit, match="resumed"):
        _ = clients.run(0), clients.run(0)


def test_rows_are_chosen_by_their_name_or_a_part_of_it() -> None:
    assert [*rows_named("new,h2-1", ROWS)] == ["h2-1", "new-tls", "new-resumed", "new-plain"]
    assert rows_named("", ROWS) == ROWS
    with pytest.raises(SystemExit, match="no row is named 'h3'; choose among h2-1, "):
        rows_named("h3", ROWS)


def test_the_copy_in_a_root_follows_the_checkout_and_keeps_what_was_built(tmp_path: Path) -> None:
    require("git")
    checkout, copy = tmp_path / "checkout", tmp_path / "copy"
    subprocess.run(["git", "init", "--quiet", checkout], check=True)
    for name in ("same", "changed", "removed"):
        (checkout / name).write_text("old")
    update_copy(checkout, copy)
    (copy / "built").write_text("there")
    os.utime(copy / "same", (0, 0))
    (checkout / "changed").write_text("new")
    (checkout / "removed").unlink()
    update_copy(checkout, copy)
    found = {file.name: file.read_text() for file in copy.glob("[!.]*")}
    assert found == {"same": "old", "changed": "new", "built": "there"}
    assert (copy / "same").stat().st_mtime == 0
