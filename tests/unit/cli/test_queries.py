"""Commands get the views that the node has served."""

from meshlb.cli.client import AdminClient
from meshlb.cli.queries import ask_members, ask_status
from tests.fakes.node import FakeNode


def test_views_arrive_whole_through_the_admin_api(admin: str, node: FakeNode) -> None:
    client = AdminClient(admin, token=None)
    assert ask_status(client) == node.status()
    assert ask_members(client) == [*node.members()]
