"""A client of WebDAV works below a prefix that its server does not know."""

import re
import subprocess
from pathlib import Path

from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.apache import apache
from tests.peers.harness.backends import require, tool
from tests.peers.harness.recipes import Tables

APACHE = """
DavLockDB {folder}/locks
<Directory {folder}/files>
    Dav On
    Require all granted
</Directory>
"""
ROUTES = """
[[listener]]
name = "web"
bind = "0.0.0.0:8080"
routes = [{{ path = "/our/files", strip_prefix = "/our/files", pool = "dav" }}]

[pool.dav]
backend = [{{ name = "dav", address = "127.0.0.1:{port}" }}]
"""


def test_all_that_clients_of_webdav_do_works_below_a_prefix(
    start_mesh: StartMesh, shared: Path, tmp_path: Path
) -> None:
    require("litmus")
    server = apache(shared, ("dav", "dav_fs"), APACHE.format(folder=shared))
    backends.start([server])
    tables = Tables(ROUTES.format(port=server.port))
    mesh = start_mesh(tables=tables.tables, size=1)
    (port,) = tables.ports(mesh, 8080)
    said = []
    for place in (f"{server.port}/", f"{port}/our/files/"):
        ran = subprocess.run(
            [tool("litmus"), "--keep-going", f"http://127.0.0.1:{place}"],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            stdin=subprocess.DEVNULL,
        )
        said.append(re.findall(r"summary for .*", ran.stdout))
    before, now = said
    assert len(now) == 5
    assert now == before
    server.terminate()  # It must not write to its folder while that is removed.
