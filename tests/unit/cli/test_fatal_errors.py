"""How the errors of a node's process reach the operator."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.peers.harness.ports import free_port

PLANTED = """
from meshlb.__main__ import main
from meshlb.errors import StoreError
from meshlb.lifecycle import process
from meshlb.net.containment import FatalError

def fail(*arguments, **keywords):
    raise FatalError("the store") from StoreError("the disk is gone")

process.{function} = fail
main()
"""


@pytest.mark.parametrize("function", ["open_directory", "manage_memory"], ids=["start", "task"])
def test_a_fatal_error_ends_the_node_with_the_message_of_its_cause(
    function: str, tmp_path: Path
) -> None:
    config = tmp_path / "node.toml"
    config.write_text(f"""
        node.name = "lb-1"
        admin.bind = "127.0.0.1:{free_port()}"
        listener = [{{ name = "web", bind = "127.0.0.1:{free_port()}", pool = "app" }}]
        pool.app.backend = [{{ name = "s1", address = "127.0.0.1:{free_port()}" }}]
    """)
    argv = [sys.executable, "-c", PLANTED.format(function=function), "run", config]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 1, done.stderr
    assert "the disk is gone" in done.stderr
    assert "Traceback" not in done.stderr
