"""Running nodes of 0.3.0 and 0.3.1 import some modules late, from the files of this release.

These modules must keep their names and arguments, and work with the old modules that are loaded.
So what they newly need belongs into themselves, or into a new module.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.peers.harness import late_imports
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.history import RELEASES, compiled

NODE = ("meshlb.cli.run", "meshlb.config.advice", "meshlb.node")
ADMIN = ("meshlb.admin.serve", "meshlb.node.admin.api")

LOADED = {
    "witness": (*NODE, "meshlb.node.values"),
    "worker": ("meshlb.workers.template", "meshlb.proxy.fast_path.plan"),
    "node": (*NODE, *ADMIN),
    "node with all parts": (
        *NODE,
        *ADMIN,
        "meshlb.config.certificates.loading",
        "meshlb.kubernetes.controller",
        "meshlb.node.acme.orders",
        "meshlb.node.config.pushing",
        "meshlb.node.values",
        "meshlb.redis.clients.server",
    ),
}


@pytest.mark.parametrize("process", LOADED)
@pytest.mark.parametrize("release", ["0.3.0", "0.3.1"])
def test_late_imports_of_a_release_fit_the_modules_that_it_has_loaded(
    release: str, process: str, tmp_path: Path
) -> None:
    link = tmp_path / "installed"
    link.symlink_to(compiled(RELEASES[release]))
    command = [sys.executable, late_imports.__file__, str(link), str(REPOSITORY), *LOADED[process]]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, ""), done.stdout + done.stderr


FIRST_SNIPPET = """
import importlib, os, sys
sys.path[0] = link = sys.argv[1]
from meshlb.kubernetes.translation import snippets
os.unlink(link), os.symlink(sys.argv[2], link), importlib.invalidate_caches()
draft = snippets._read(snippets.LOCATION, "deny 192.0.2.7;", "http", {})
assert "192.0.2.7" in str(draft.listeners[0].routes), draft.listeners
assert "192.0.2.7" in snippets.toml_text.written(draft, source="snippet")
assert [*snippets._read(snippets.LOCATION, "auth_jwt a;", "http", {}).notes.warnings()]
from meshlb.foreign_config.source import UnreadableError
assert UnreadableError is snippets.UnreadableError, "the node would not catch the reader's errors"
"""


@pytest.mark.parametrize("release", ["0.3.0", "0.3.1"])
def test_a_node_of_an_earlier_release_reads_its_first_snippet(release: str, tmp_path: Path) -> None:
    link = tmp_path / "installed"
    link.symlink_to(compiled(RELEASES[release]))
    command = [sys.executable, "-c", FIRST_SNIPPET, str(link), str(REPOSITORY)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
