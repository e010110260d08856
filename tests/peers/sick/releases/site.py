"""A site whose nodes run one version of meshlb, supervised as that version's unit file says."""

import subprocess
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.history import RELEASES, compiled
from tests.peers.harness.loaded import Loader
from tests.peers.harness.mesh import Mesh, Node
from tests.peers.harness.pythons import python_of
from tests.peers.sick.releases import shop
from tests.peers.sick.releases.users import Users
from tests.peers.sick.releases.verdicts import CHECKOUT
from tests.peers.sick.site import Setup, SickSite
from tests.peers.site.service import NodeService

RULESET = """
flush ruleset
table ip site {{
    chain input {{
        type filter hook input priority 0
        {rules}
    }}
}}
"""


class Program:
    """The checkout or a release, with its C part."""

    def __init__(self, version: str) -> None:
        self.version = version
        folder = REPOSITORY if version == CHECKOUT else compiled(RELEASES[version])
        self.unit = (folder / "docs" / "meshlb.service").read_text()
        self.loader = Loader(folder, python=python_of(folder), new_sessions=True)


class ReleaseSite(SickSite):
    """A running cluster with its users.

    Attributes:
        services: stops and starts each node, as `systemctl` does.
    """

    def __init__(
        self, program: Program, shape: str, folder: Path, stack: ExitStack, setup: Setup
    ) -> None:
        self.program = program
        self._forgotten_port = setup.forgotten_port
        self.services: dict[Node, NodeService] = {}
        self._shop = shop.Shop()
        setup = replace(
            setup, tables=setup.tables + shop.TABLES, routes=f"{shop.ROUTE}, {setup.routes}"
        )
        super().__init__(shape, folder, stack, setup, on_sickness="hand-over")
        self.users = Users(self, self._shop)

    def set_firewall(self, node: Node, *rules: str) -> None:
        """Replace the nftables rules for the incoming packets of a node's machine."""
        _nft(node, "--file", "-", given=RULESET.format(rules="\n".join(rules)))

    def firewall(self, node: Node) -> str:
        return _nft(node, "list", "ruleset")

    def _start_nodes(self, mesh: Mesh) -> None:
        self.stack.callback(self.crowd.start(self._shop.serve()).cancel)
        if self._forgotten_port is not None:
            self.set_firewall(self.nodes[1], f"iif != lo tcp dport {self._forgotten_port} drop")
        for node in self.nodes:
            node.loader = self.program.loader
            self.services[node] = NodeService(node, self.program.unit, self.stack)
            self.services[node].start()
        mesh.wait_ready()
        mesh.wait_for_votes()
        if mesh.plan.witness:
            self._give_address_to_second_node(mesh)

    def _give_address_to_second_node(self, mesh: Mesh) -> None:
        """Begin all runs alike: names decide a tie, so it matters which node has the address."""
        first, second, _ = self.nodes
        wait_until(lambda: bool(self.holder(second)), "a node has the floating address")
        if self.holder(second) != second.name:
            self.services[first].stop()
            wait_until(lambda: self.holder(second) == second.name, "the address has moved")
            self.services[first].start()
            mesh.wait_ready()
            mesh.wait_for_votes()


def _nft(node: Node, *words: str, given: str = "") -> str:
    require("nft")
    assert node.place.descriptor is not None, "the node has no network of its own"
    with node.place.entered():
        return subprocess.check_output([tool("nft"), *words], input=given, text=True)
