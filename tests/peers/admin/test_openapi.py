"""The responses of real nodes are what docs/openapi.json says, without further fields."""

import base64
import json
import time
from pathlib import Path
from typing import Any

import httpx
import pytest
from jsonschema import Draft202012Validator

from meshlb.wire import backup
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret

JSON = "application/json"
BACKEND = "/v1/pools/{pool}/backends/{backend}"
TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:WEB"
pool = "app"
routes = [{ path = "/new", split = { app = 9, canary = 1 } }, { path = "/hook", answer = {} }]

[pool.app]
balance = "round-robin"
sticky = [{ by = "header", name = "X-Session" }]
backend = [{ name = "s1", address = "ADMIN" }, { name = "s2", address = "ADMIN" }]

[pool.canary]
sticky = [{ by = "header", name = "X-Session" }]
backend = [{ name = "s3", address = "ADMIN" }]

[webhook]
url = "http://127.0.0.1:WEB/hook"
"""

ORDERS = (
    ("put", f"{BACKEND}/state", {"state": "draining"}),
    ("put", f"{BACKEND}/weight", {"weight": 5}),
    ("post", f"{BACKEND}/move", {"from": 0, "to": 0.5, "onto": {"s2": 1}}),
    ("post", f"{BACKEND}/probe", None),
    ("put", "/v1/pools/{pool}/rollout", {"owner": "me", "progress": "", "revision": ""}),
    ("put", "/v1/splits/{split}", {"weights": {"app": 1, "canary": 1}, "move": False}),
    ("put", "/v1/mutes/{target}", {"for_s": 600}),
    ("post", "/v1/blocks", {"addresses": ["192.0.2.1", "192.0.2.2"], "for_s": 600}),
    ("post", "/v1/blocks/lift", {"addresses": ["192.0.2.1"]}),
    ("post", "/v1/pools/{pool}/rebalance", {"changes": {"s1": 0}, "after": "", "limit": 1}),
    ("post", "/v1/rebalance", {"kind": "tcp", "rate": 5, "dry_run": True, "force": True}),
    ("post", "/v1/webhook/test", None),
    ("post", "/v1/reload", None),
    ("put", "/v1/state", {"state": "up"}),
)


def closed(part: Any) -> Any:
    """Return a part of the document in which objects may have no fields but the described ones."""
    if isinstance(part, list):
        return [closed(each) for each in part]
    if not isinstance(part, dict):
        return part
    if "$ref" in part or "allOf" in part:
        return part | {"unevaluatedProperties": False}
    return {name: closed(each) for name, each in part.items()}


DOCUMENT = closed(json.loads((REPOSITORY / "docs/openapi.json").read_text("utf-8")))


def validate(value: object, described: dict[str, Any]) -> None:
    schema = described["content"][JSON]["schema"] | {"components": DOCUMENT["components"]}
    faults = Draft202012Validator(schema).iter_errors(value)
    assert [f"{each.json_path}: {each.message}" for each in faults] == []


class Api:
    """A client that checks each request and each response against the document."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.values = {
            "pool": "app",
            "backend": "s1",
            "backends": "s1",
            "state": "maintenance",
            "key": "k",
            "pid": 1,
            "member": "lb-2",
            "split": "app+canary",
            "target": "backends_down",
            "url": f"http://a:{node.port}/new",
            "until": int(time.time()) + 1_800,
        }

    def ask(
        self, method: str, path: str, body: Any = None, *, error: str = "", **query: str
    ) -> Any:
        operation = DOCUMENT["paths"][path][method]
        for each in operation.get("parameters", ()):
            if each["in"] == "query" and each["required"]:
                query.setdefault(each["name"], self.values[each["name"]])
        if isinstance(body, dict):
            validate(body, operation["requestBody"])
        url = f"http://127.0.0.1:{self.node.admin_port}{path.format_map(self.values)}"
        sent = {"content" if isinstance(body, bytes) else "json": body}
        response = httpx.request(method, url, params=query, timeout=60, verify=False, **sent)
        assert response.is_success != bool(error), (method, path, response.text)
        described = operation["responses"][str(response.status_code)]
        if error:
            assert response.json()["error"]["code"] == error
            assert f"`{error}`" in described["description"]
            described = DOCUMENT["components"]["responses"]["Error"]
        assert [response.headers["content-type"].partition(";")[0]] == [*described["content"]]
        if JSON not in described["content"]:
            return response.content
        validate(response.json(), described)
        return response.json()


def tables(node: Node) -> str:
    return TABLES.replace("WEB", str(node.port)).replace("ADMIN", f"127.0.0.1:{node.admin_port}")


@pytest.fixture
def mesh(tmp_path: Path) -> Mesh:
    plan = Plan(tables=tables, secret=new_secret(), workers=1, redis_port=0)
    started = Mesh(tmp_path, plan, size=2)
    started.start_voting()
    return started


def test_nodes_respond_as_the_document_says(mesh: Mesh) -> None:
    node, other = mesh.nodes
    api = Api(node)
    url, headers = f"http://127.0.0.1:{node.port}/healthz", {"X-Session": "k"}
    wait_until(lambda: node.status()["backends"].get("up") == 3, "the backends are up")
    assert httpx.get(url, headers=headers, timeout=60, verify=False).is_success
    wait_until(node.pins, "the pin")
    for order in ORDERS:
        api.ask(*order)
    for path, operations in DOCUMENT["paths"].items():
        if "get" in operations:
            api.ask("get", path)
    api.ask("get", "/v1/traffic", scope="cluster")

    api.ask("post", "/v1/restore", api.ask("post", "/v1/backup"))
    api.ask("post", "/v1/backup/files", b"\x90")
    api.ask("post", "/v1/backup/contents", b"\x90")
    api.ask("post", "/v1/restore/pins", api.ask("post", "/v1/backup/pins"))
    api.ask("post", "/v1/backup/values", api.ask("post", "/v1/backup/keys"))
    api.ask("post", "/v1/backup/range")
    write = backup.ValueWrite(backup.SavedValue(b"\0a", backup.pack_content("string", b"b")))
    api.ask("post", "/v1/restore/values", backup.WRITES_CODEC.pack((write,)))

    for path in (f"{BACKEND}/weight", "/v1/splits/{split}", "/v1/mutes/{target}", "/v1/pins"):
        api.ask("delete", path)
    api.ask("put", "/v1/pools/{pool}/state", {"state": "up"})
    answer = api.ask("post", "/v1/upgrades/{member}")["upgrades"][1]
    assert "upgrade" not in answer["not_ready"], "the order was for another process"
    api.ask("delete", "/v1/rebalance", error="not_running")
    api.ask("delete", "/v1/members/{member}", error="not_dead")
    api.ask("put", "/v1/configuration", b"[nodes]", error="faulty_configuration")
    api.values["key"] = api.ask("post", "/v1/keys", {"secret": new_secret()})["id"]
    api.ask("put", "/v1/keys/{key}", {"use": True, "force": True})
    api.ask("delete", "/v1/keys/{key}", error="in_use")

    Api(other).ask("post", "/v1/leave")
    wait_until(lambda: not other.is_running and node.members()["lb-2"] == "left", "it has left")
    wait_until(lambda: api.ask("get", "/v1/status")["findings"], "a finding")
    api.ask("delete", "/v1/members/{member}")
    wait_until(lambda: node.status()["quorate"], "the majority")
    file = base64.b64encode(node.config.read_bytes()).decode()
    pushed = {"configuration": file, "files": {}}
    api.ask("post", "/v1/configuration/preview", pushed, force="true")
    api.ask("put", "/v1/configuration", pushed, force="true")
    assert api.ask("get", "/v1/configuration/history")["pushes"]
    api.ask("post", "/v1/retire", error="last_node")
    assert api.ask("get", "/v1/status")["config"]["pushed"]
