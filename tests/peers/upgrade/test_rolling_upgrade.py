"""One admin API upgrades all members: for a new file, and to another release."""

import shutil
import socket
from pathlib import Path

from meshlb.version import OLDEST_RELEASE
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import RELEASES, extract
from tests.peers.harness.mesh import START_PATIENCE_S, Mesh, Plan, new_secret, replace_in_file

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{0.port}"
routes = [{{ answer = {{ status = 200 }} }}]
"""


def test_one_node_upgrades_all_and_takes_them_back(tmp_path: Path) -> None:
    old = extract(RELEASES[OLDEST_RELEASE], tmp_path / "old", "meshlb")
    mesh = Mesh(tmp_path, Plan(secret=new_secret(), witness="lb-3", tables=TABLES.format))
    first, second, witness = mesh.nodes
    installed = tmp_path / "installed" / "meshlb"
    shutil.copytree(REPOSITORY / "meshlb", installed)
    for node in mesh.nodes:
        node.cwd = installed.parent
    mesh.start()

    def upgrade(*words: str, status: int) -> str:
        done = meshlb(first, "upgrade", *words, patience_s=4 * START_PATIENCE_S)
        assert done.returncode == status, done
        return done.stdout + done.stderr

    # Only the witness has a change, and at first its port is taken.
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        replace_in_file(witness, (f':{witness.admin_port}"', f':{port}"'))
        assert f"lb-3: cannot listen on 127.0.0.1:{port}" in upgrade("--all", status=2)
    assert upgrade("--all", status=0).endswith("done: upgraded lb-3\n")
    witness.admin_port = port

    # While the new process of one member is starting, another refuses its order.
    main, gate = installed / "__main__.py", tmp_path / "gate"
    program = main.read_text()
    main.write_text(f"import os, time\nwhile not os.path.exists('{gate}'): time.sleep(0.1)")
    try:
        for node in (second, witness):
            node.ask(f"/v1/upgrades/{node.name}?pid={node.status()['pid']}", method="POST")
        wait_until(lambda: "upgraded too" in str(first.ask("/v1/upgrades")), "a refusal")
    finally:
        gate.touch()
    wait_until(lambda: "under way" not in str(first.ask("/v1/upgrades")), "the other has failed")
    main.write_text(program)

    text = second.config.read_text()
    second.config.write_text(text.replace("[node]", "[node]\nephemeral = false"))
    installed.rename(tmp_path / "new")
    (old / "meshlb").rename(installed)
    for words in (("--check-for", OLDEST_RELEASE), ("--all",)):
        said = upgrade(*words, status=2)
        assert "line 3: node.ephemeral" in said
    assert OLDEST_RELEASE not in {node.status()["version"] for node in mesh.nodes}
    second.config.write_text(text)
    upgrade("--all", status=0)
    assert {node.status()["version"] for node in mesh.nodes} == {OLDEST_RELEASE}

    shutil.rmtree(installed)
    (tmp_path / "new").rename(installed)
    assert upgrade("--all", status=0).endswith("done: upgraded lb-1, lb-2, lb-3\n")
    assert OLDEST_RELEASE not in {node.status()["version"] for node in mesh.nodes}
    assert "downgrade all nodes to 0.10.0 first" in upgrade("--check-for", "0.9.1", status=1)
