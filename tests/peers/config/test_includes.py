"""Real nodes push, reload and upgrade with included files, at first next to one of 0.3.2."""

from pathlib import Path

import httpx

from tests.peers.config.pushed_cluster import PushedCluster
from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import LATEST_RELEASE, RELEASES, extract
from tests.unit.config.samples import team_file, write_files


def test_included_routes_reach_all_nodes_or_none(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    backends = start_backends("plain", 1)
    cluster = PushedCluster(
        tmp_path, backends, old=extract(RELEASES[LATEST_RELEASE], tmp_path / "old", "meshlb")
    )
    first, _, third = cluster.nodes
    main = 'include = ["conf.d/*.toml"]\n' + cluster.text("s1")
    login = team_file("a", backends[0].port).replace("path", 'users_file = "conf.d/users"\npath')
    write_files(tmp_path, a=login, b=team_file("b", backends[0].port))
    (tmp_path / "conf.d/users").write_text("nobody:!")

    def asks_for_login() -> list[bool]:
        urls = [f"http://{node.place.address}:{node.port}/a" for node in cluster.nodes]
        return [httpx.get(url, trust_env=False).status_code == 401 for url in urls]

    third.terminate()
    pushed = cluster.push(main)
    assert pushed.stdout.startswith("push 1: applied by lb-1, lb-2"), pushed.stderr
    third.cwd = first.cwd
    cluster.mesh.start_again([third])
    wait_until(lambda: all(asks_for_login()), "all nodes have the route")

    (tmp_path / "conf.d/a.toml").unlink()
    assert "conf.d/a.toml is not in the push" in cluster.refused(main)
    pushed = cluster.push(main, "--without-files", "--force")
    assert (
        pushed.stdout == "push 2: applied by lb-1, lb-2, lb-3; no longer included: conf.d/a.toml\n"
    ), pushed.stderr
    assert asks_for_login() == [False] * 3

    write_files(first.folder, main, a=login, c="[admin]")
    assert "conf.d/c.toml, line 1: admin" in meshlb(first, "reload").stderr
    assert asks_for_login() == [False] * 3
    (first.folder / "conf.d/c.toml").unlink()
    assert "pool.a: added" in meshlb(first, "reload").stdout
    assert meshlb(first, "upgrade").returncode == 0
    assert asks_for_login() == [True, False, False]
