"""No pod gets plain text because its BackendTLSPolicy cannot be listed; the time is virtual."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from meshlb.config.schema import KubernetesSettings
from meshlb.kubernetes.controller import IngressController
from meshlb.kubernetes.mirror import POLL_EVERY_S, Mirror
from tests.peers.harness.gateways import listener, route, to
from tests.tasks import running_tasks
from tests.unit.kubernetes.api_server import NAME, OWN, GatewayServer
from tests.unit.kubernetes.gateway.cluster import ca_refs, policy

POLICIES = "backendtlspolicies"


class PolicyServer(GatewayServer):
    """Has a Gateway with a route, whose Service has a policy."""

    def __init__(self, folder: Path, clock: trio.testing.MockClock) -> None:
        super().__init__(folder)
        self.clock, self.namespaces = clock, ()
        del self.put("gatewayclasses", spec={"controllerName": OWN})["metadata"]["namespace"]
        self.put("gateways", spec={"gatewayClassName": "app", "listeners": [listener()]})
        self.put("httproutes", spec=route(str(NAME), str(NAME), to("app"))["spec"])
        self.put("services", spec={"ports": [{"port": 80}]})
        self.put(POLICIES, spec=policy("1", **ca_refs(), wellKnownCACertificates="System")["spec"])

    @asynccontextmanager
    async def controller(self) -> AsyncIterator[None]:
        own = KubernetesSettings(
            ingress_class="nginx", gateway_controller=OWN, gateway=str(NAME)
        ).model_copy(update={"namespaces": self.namespaces})
        node = SimpleNamespace(name="node", bind=None)
        settings = SimpleNamespace(kubernetes=own, admin=node, node=node, redis=None, pools={})
        mirror = Mirror(self, self.folder / "copy")
        self._controller = IngressController(mirror, settings, self.folder)
        async with running_tasks(mirror.run) as nursery:
            nursery.start_soon(self._controller.run, trio.lowlevel.checkpoint, lambda: False)
            yield

    async def pods_get(self) -> str:
        """Let the time pass only while no thread works; return how the pods are then reached."""
        for _ in range(int(POLL_EVERY_S) + 5):
            self.clock.jump(1)
            await trio.testing.wait_all_tasks_blocked()
            while trio.testing.active_thread_count():
                await trio.testing.wait_all_threads_completed()
                await trio.testing.wait_all_tasks_blocked()
        for pool in self._controller.routes.pools.values():
            return "TLS" if pool.tls else "plain text"
        routes = self._controller.findings.gateway.routes.values()
        assert all(POLICIES in each.reference_fault.message for each in routes)
        return "nothing" if routes else "no route"


@pytest.fixture
def server(tmp_path: Path, mock_clock) -> PolicyServer:
    return PolicyServer(tmp_path, mock_clock)


@pytest.mark.parametrize("namespaces", [(), ("shop", "other")])
@pytest.mark.parametrize("later", ["TLS", "plain text"])
async def test_routes_wait_for_the_right_to_list_policies(mock_clock, server, namespaces, later):
    if later != "TLS":
        del server.objects[POLICIES]
    server.namespaces, server.refused = namespaces, {POLICIES: 403}
    async with server.controller():
        assert await server.pods_get() == "nothing"
        server.refused = {f"other/{POLICIES}": 403}
        assert await server.pods_get() == later
    server.refused = {POLICIES: 403}
    async with server.controller():
        assert await server.pods_get() == later


@pytest.mark.parametrize("code", [403, 404])
async def test_routes_wait_for_policies_when_the_gateway_api_appears(mock_clock, server, code):
    server.refused = {"/gateway.": code}
    async with server.controller():
        assert await server.pods_get() == "no route"
        server.refused = {POLICIES: 500}
        assert await server.pods_get() == "nothing"
        server.refused = {}
        assert await server.pods_get() == "TLS"


async def test_routes_wait_for_policies_that_the_saved_copy_lacks(mock_clock, server):
    async with server.controller():
        assert await server.pods_get() == "TLS"
    (server.folder / "copy" / f"{POLICIES}.json").unlink()
    server.refused = {POLICIES: 500}
    async with server.controller():
        assert await server.pods_get() == "nothing"


async def test_routes_are_served_where_policies_are_not_defined(mock_clock, server):
    for server.refused in ({POLICIES: 404}, {"": 500}):
        async with server.controller():
            assert await server.pods_get() == "plain text"
