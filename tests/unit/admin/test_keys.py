"""The secrets in the admin API: ids go out, a secret only ever comes in."""

import base64

import httpx
import pytest

from meshlb.wire.seal import key_id_of
from tests.fakes.node import FakeNode

SECRET = b"n" * 32
SECRET_ID = key_id_of(SECRET).hex()


async def test_each_key_is_listed_with_its_id_and_its_state_per_member(
    client: httpx.AsyncClient,
) -> None:
    first, second = (await client.get("/v1/keys")).json()["keys"]
    assert first == {
        "id": "00000001",
        "sealing": True,
        "members": {"lb-1": "sealing", "lb-2": "held", "lb-3": "unknown"},
    }
    assert second["sealing"] is False


async def test_a_secret_is_installed_used_and_another_one_removed(
    client: httpx.AsyncClient, node: FakeNode
) -> None:
    text = base64.b64encode(SECRET).decode()
    step = await client.post("/v1/keys", json={"secret": text})
    assert step.json() == {
        "id": SECRET_ID,
        "acknowledged": ["lb-1", "lb-2"],
        "waiting_for": [],
        "away": ["lb-3"],
    }
    assert text not in step.text
    assert (await client.put(f"/v1/keys/{SECRET_ID}", json={"use": True})).status_code == 200
    assert (await client.delete("/v1/keys/00000001")).status_code == 200
    assert node.sealing == SECRET_ID
    assert node.held == ["00000002", SECRET_ID]


async def test_a_refused_step_is_a_conflict_unless_forced(
    client: httpx.AsyncClient, node: FakeNode
) -> None:
    node.reluctant = True
    refused = await client.put("/v1/keys/00000002", json={"use": True})
    assert (refused.status_code, refused.json()["error"]["code"]) == (409, "not_installed")
    refused = await client.delete("/v1/keys/00000001")
    assert (refused.status_code, refused.json()["error"]["code"]) == (409, "in_use")
    forced = await client.put("/v1/keys/00000002", json={"use": True, "force": True})
    assert forced.status_code == 200
    assert (await client.delete("/v1/keys/00000001?force=true")).status_code == 200


@pytest.mark.parametrize(
    "body", [{}, {"secret": 7}, {"secret": "c2hvcnQ="}, {"secret": "no base64!"}]
)
async def test_an_invalid_secret_is_refused_and_not_echoed(
    client: httpx.AsyncClient, body: dict[str, object]
) -> None:
    response = await client.post("/v1/keys", json=body)
    assert response.status_code == 400
    for text in body.values():
        assert str(text) not in response.text


@pytest.mark.parametrize(
    ("method", "key", "body", "status"),
    [
        ("PUT", "0000000f", {"use": True}, 404),
        ("DELETE", "0000000f", None, 404),
        ("PUT", "xyz", {"use": True}, 400),
        ("PUT", "0000000G", {"use": True}, 400),
        ("PUT", "00000001", {}, 400),
        ("PUT", "00000001", {"use": 1}, 400),
        ("PUT", "00000001", {"use": True, "force": "yes"}, 400),
        ("DELETE", "00000001?force=1", None, 400),
    ],
)
async def test_a_malformed_order_changes_nothing(
    client: httpx.AsyncClient, node: FakeNode, method: str, key: str, body: object, status: int
) -> None:
    response = await client.request(method, f"/v1/keys/{key}", json=body)
    assert response.status_code == status
    assert (node.sealing, node.held) == ("00000001", ["00000001", "00000002"])
