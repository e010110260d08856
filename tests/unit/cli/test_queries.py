"""Commands get the views that the node has served."""

import pytest

from meshlb.cli.client import AdminClient, ApiResponse
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.queries import fetch_members, fetch_status
from meshlb.monitoring.decoded_views import decode
from meshlb.views import StatusView
from tests.fakes.node import FakeNode


def test_views_arrive_whole_through_the_admin_api(admin: str, node: FakeNode) -> None:
    client = AdminClient(admin, token=None)
    assert fetch_status(client) == node.status()
    assert fetch_members(client) == [*node.members()]


def test_a_status_needs_the_fields_of_the_first_release_and_no_others() -> None:
    names = "node version pid cluster uptime_s members pins in_sync ready reason quorate protocol"
    sent = dict.fromkeys(names.split())
    assert decode(StatusView, ApiResponse(sent, listeners={})).splits == ()
    with pytest.raises(NodeRefusedError, match="its response has no `listeners`"):
        decode(StatusView, ApiResponse(sent))
