"""What the log says of an operator's override of a backend's state."""

import json
from datetime import datetime
from pathlib import Path

from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh, Plan, new_secret

EVENT = "applied a backend state that an operator set via node `by` at time `at`"


def test_an_override_is_logged_with_its_time(start_backends: StartBackends, tmp_path: Path) -> None:
    """A node logs old overrides again when it starts; without the time they would look new."""
    mesh = Mesh(tmp_path, Plan(backends=start_backends("plain", 1), secret=new_secret()), size=1)
    mesh.start()
    (node,) = mesh.nodes
    drained = meshlb(node, "drain", "s1")
    assert drained.returncode == 0, drained
    wait_until(lambda: EVENT in node.output(), "the override is in the log")
    line = json.loads(next(each for each in node.output().splitlines() if EVENT in each))
    assert datetime.fromisoformat(line["at"]) <= datetime.now().astimezone()
