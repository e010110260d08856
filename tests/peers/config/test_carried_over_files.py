"""A forced push without files, next to a real node of 0.9.0."""

from pathlib import Path

from tests.peers.config.pushed_cluster import PushedCluster
from tests.peers.conftest import StartBackends
from tests.peers.harness.history import RELEASES, extract
from tests.unit.config.samples import team_file, write_files


def test_no_member_of_an_older_release_gets_a_removed_user_back(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    backends = start_backends("plain", 1)
    old = extract(RELEASES["0.9.0"], tmp_path / "old", "meshlb")
    cluster = PushedCluster(tmp_path, backends, old=old)
    main = 'include = ["conf.d/*.toml"]\n' + cluster.text("s1")
    login = team_file("a", backends[0].port).replace("path", 'users_file = "conf.d/users"\npath')
    write_files(tmp_path, a=login)
    (tmp_path / "conf.d/users").write_text("current:!\nformer:!\n")
    assert cluster.push(main).returncode == 0

    *new_lists, old_list = (node.folder / "conf.d/users" for node in cluster.nodes)
    for users in new_lists:
        users.write_text("current:!\n")
    pushed = cluster.push(main + "# two\n", "--without-files", "--force")
    assert pushed.returncode == 0, pushed.stderr

    old_list.write_text("current:!\n")
    refusal = cluster.refused(main, "--without-files", "--force")
    assert "lb-3: runs meshlb 0.9.0" in refusal
    assert "would replace its conf.d/users" in refusal
    assert {users.read_text() for users in (*new_lists, old_list)} == {"current:!\n"}
