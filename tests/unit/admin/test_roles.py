"""Each route of the admin API admits the roles that the manual's table says."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest
from structlog.testing import capture_logs

from meshlb.admin.api import ROUTES, build_app
from meshlb.admin.guard import OPEN_PATHS, Guard
from meshlb.config.admin_tokens import AdminRole, AdminToken
from meshlb.errors import AdminError
from tests.fakes.node import FakeNode

MANUAL = (Path(__file__).parents[3] / "docs/admin-api.md").read_text(encoding="utf-8")
TABLE = re.findall(r"^\| ([A-Z]+) \| `(/[^`]*)` \| (\w+) \|", MANUAL, re.MULTILINE)
TOKENS = [AdminToken(f"may-{role}", role, role) for role in AdminRole]


def client_with(secret: str, tokens: list[AdminToken] = TOKENS) -> httpx.AsyncClient:
    app = Guard(
        build_app(FakeNode().parts()),
        token=lambda: "main",
        is_privileged_user=lambda: True,
        named_tokens=lambda: tokens,
    )
    return httpx.AsyncClient(
        transport=httpx.ASGITransport(app=app, raise_app_exceptions=False),
        base_url="http://127.0.0.1",
        headers={"Authorization": f"Bearer {secret}"},
    )


def test_every_route_is_declared_once_with_the_role_of_its_row() -> None:
    assert sorted((it.method, it.path, it.role or "none") for it in ROUTES) == sorted(TABLE)
    without_role = {(it.method, it.path) for it in ROUTES if it.role is None}
    assert without_role == {("GET", path) for path in OPEN_PATHS}


def test_no_other_route_is_open_to_a_lesser_role() -> None:
    """The table is generated, so it would follow a mistake. These are the last words of paths."""
    read = """blocks events explain findings heals history impact keys listeners members metrics
        mutes pins pools rebalance remainder results rollout routes splits status traffic"""
    steer = "blocks lift move pins probe rebalance rollout state test weight {split} {target}"
    for role, words in (("read", read), ("steer", steer)):
        assert {it.path.split("/")[-1] for it in ROUTES if it.role == role} == set(words.split())
    assert {it.method for it in ROUTES if it.role == "read"} == {"GET"}


def test_a_route_without_a_role_needs_everything_unless_the_guard_opens_it() -> None:
    with pytest.raises(AdminError, match='needs the role "everything"'):
        ROUTES[0]._replace(role=None).check_role(TOKENS[1])


@pytest.mark.parametrize(
    ("secret", "allowed", "refusal"),
    [
        ("wrong", "none", 401),
        ("read", "none read", 403),
        ("steer", "none read steer", 403),
        ("everything", "none read steer everything", None),
        ("main", "none read steer everything", None),
    ],
)
@pytest.mark.plants_bug  # The fake node lacks the parts of some routes.
async def test_each_route_admits_the_roles_of_its_row(
    secret: str, allowed: str, refusal: int | None
) -> None:
    heads = [("HEAD", path, role) for method, path, role in TABLE if method == "GET"]
    async with client_with(secret) as client:
        for method, path, role in TABLE + heads:
            with capture_logs():  # The fake node lacks some answers, and tracebacks are slow.
                status = (await client.request(method, re.sub("[{}]", "", path))).status_code
            refused = status if status in (401, 403) else None
            assert refused == (None if role in allowed.split() else refusal), (method, path)


@pytest.mark.parametrize(
    ("later", "status"),
    [(TOKENS, 200), ([], 400), ([AdminToken("may-steer", AdminRole.READ, "steer")], 400)],
    ids=["kept", "removed", "demoted"],
)
async def test_an_order_needs_its_token_until_its_body_is_complete(
    later: list[AdminToken], status: int
) -> None:
    tokens = [*TOKENS]

    async def body() -> AsyncIterator[bytes]:
        yield b'{"state": "draining"}'
        tokens[:] = later

    async with client_with("steer", tokens) as client:
        assert (await client.put("/v1/state", content=body())).status_code == status
