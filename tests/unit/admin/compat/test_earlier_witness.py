"""`tests/peers/upgrade/test_replaced_program.py` upgrades real witnesses of earlier releases."""

from starlette.testclient import TestClient

import meshlb.node.upgrade.upgrading  # noqa: F401 - a witness has loaded it
from meshlb.admin.compat.earlier_witness import LiveNode, build_app


def test_other_requests_are_told_to_upgrade() -> None:
    client = TestClient(build_app(LiveNode(None)))
    assert client.get("/healthz").status_code == 200
    assert "meshlb upgrade" in client.get("/v1/status").json()["error"]["message"]
