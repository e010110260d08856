"""What a page of the docs says to write, as it stands there, with the addresses of a test."""

import random
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.peers.harness.backends import Backend
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Mesh, Node, Plan
from tests.peers.harness.ports import free_port

PAGE = REPOSITORY / "docs" / "common-jobs.md"
COMING_FROM = REPOSITORY / "docs" / "coming-from.md"
ROOMS_PAGE = REPOSITORY / "docs" / "rooms.md"
RECIPE_DETAILS = REPOSITORY / "docs" / "reference" / "recipes.md"
VISITS = 6


def code_blocks(section: str, language: str, page: Path = PAGE) -> list[str]:
    """Return the blocks of a section that are in that language."""
    _, heading, after = page.read_text(encoding="utf-8").partition(f"\n## {section}\n")
    assert heading, f"{page.name} has no section {section}"
    blocks = re.findall(rf"```{language}\n(.*?)```", after.partition("\n## ")[0], re.DOTALL)
    assert blocks, f"{section} has nothing in {language}"
    return blocks


def code(section: str, language: str, page: Path = PAGE) -> str:
    """Return the blocks of a section in that language as one file."""
    return "\n".join(code_blocks(section, language, page))


def put(text: str, places: Mapping[str, object]) -> str:
    """`text` with each name replaced by what it is here; it has to have every one of them."""
    for name, place in places.items():
        assert name in text, f"{name} is not in:\n{text}"
        text = text.replace(name, str(place))
    return text


class Tables:
    """What a node's file is to have, from the first listener on."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._ports: defaultdict[tuple[str, str], int] = defaultdict(free_port)

    def tables(self, node: Node) -> str:
        """The tables for `node`, whose listeners have ports of their own."""
        return re.sub(
            r'"0\.0\.0\.0:(\d+)"',
            lambda bind: f'"127.0.0.1:{self._ports[node.name, bind[1]]}"',
            self._text,
        )

    def alone(self, folder: Path) -> Mesh:
        """Return one node, not started yet, whose file has these tables and no `[cluster]`."""
        mesh = Mesh(folder, Plan(), size=1)
        (node,) = mesh.nodes
        own = f'node.name = "{node.name}"\nadmin.bind = "127.0.0.1:{node.admin_port}"\n'
        node.config.write_text(own + self.tables(node))
        return mesh

    def ports(self, mesh: Mesh, documented: int) -> list[int]:
        """Where the nodes that run have the listener that the text puts at that port."""
        return [self._ports[node.name, str(documented)] for node in mesh.nodes if node.is_running]


class Recipe(Tables):
    """What a section of the page says."""

    def __init__(self, section: str, places: Mapping[str, object], page: Path = PAGE) -> None:
        super().__init__(put(code(section, "toml", page), places))


def two_servers(addresses: str, servers: Sequence[Backend]) -> dict[str, str]:
    """Where the two servers are that a section calls 10.0.1.1 and 10.0.1.2, or alike."""
    return {
        addresses.format(number): f"127.0.0.1:{server.port}"
        for number, server in enumerate(servers, start=1)
    }


@dataclass
class Visitor:
    """Has an address, and of the cookies that it is given keeps one."""

    source: str
    port: int
    """Of the listener that it uses, as the page has it."""
    keeps: str = ""
    cookies: dict[str, str] = field(default_factory=dict)

    async def visit(self, ports: Sequence[int]) -> str:
        """The server that answers, through any node."""
        target = "/" if self.cookies else "/login"
        fields = {"Cookie": "; ".join(f"{name}={value}" for name, value in self.cookies.items())}
        answer = await fetch(random.choice(ports), target, fields, source=self.source)
        for name, value in answer.fields:
            if name == "set-cookie" and value.startswith(f"{self.keeps}="):
                self.cookies[self.keeps] = value.partition(";")[0].partition("=")[2]
        return answer.backend
