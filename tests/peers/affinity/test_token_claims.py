"""Users of the manual's rule for tokens keep their backends at real nodes, with each new token."""

import asyncio
import re

import pytest

from tests.fakes.tokens import new_token
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Node
from tests.peers.harness.recipes import code
from tests.peers.harness.upgrades import upgrade

USERS = [f"user-{number}" for number in range(60)]
RULE = re.findall(r"\{.*\}", code("Tokens", "toml", REPOSITORY / "docs" / "stickiness.md"))[0]


def backends_at(node: Node) -> list[str]:
    """Return the backend that each user reaches with a new token."""

    async def visit() -> list[str]:
        fields = ({"Authorization": f"Bearer {new_token(sub=user)}"} for user in USERS)
        return [(await fetch(node.port, "/", each)).backend for each in fields]

    return asyncio.run(visit())


@pytest.mark.parametrize("workers", [0, 2])
def test_no_user_moves_with_a_new_token_after_an_upgrade_or_the_death_of_a_node(
    start_mesh: StartMesh, workers: int
) -> None:
    first, second, third = start_mesh(plain=3, sticky=[RULE], workers=workers).nodes
    expected = backends_at(first)
    assert set(expected) == {"s1", "s2", "s3"}
    upgrade(second)
    assert backends_at(second) == expected
    first.kill()
    assert backends_at(third) == backends_at(second) == expected
    for text in (USERS[0], new_token(sub=USERS[0])):
        assert f"{expected[0]} (up)" in meshlb(third, "explain", text).stdout
