"""The two sides of a deployment: an operator who runs the manual's scripts, and users."""

import asyncio
import os
import random
import secrets
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from tests.peers.harness.backends import Backend
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.mesh import Node
from tests.peers.harness.recipes import code, put

PAGE = REPOSITORY / "docs" / "deploying.md"

KINDS = ("MESHLB", "X-Session", "JSESSIONID")
"""What users are recognised by."""

STICKY = (
    '{ by = "header", name = "X-Session", ttl = "20m" },'
    ' { by = "app-cookie", name = "JSESSIONID", ttl = "20m" },'
    ' { by = "cookie", ttl = "20m" }'
)

COME_BACK = 1012

DEPLOY = '#!/bin/sh\ntouch "$1.wanted"\nwhile [ -e "$1.wanted" ]; do sleep 0.02; done\n'
"""The operator's own script, which has the test restart the backend."""


class Operator:
    """Runs the scripts of the manual at one node; `./deploy` kills and starts a backend."""

    def __init__(self, node: Node, backends: Sequence[Backend], folder: Path) -> None:
        self._node, self._backends, self._folder = node, backends, folder
        (folder / "deploy").write_text(DEPLOY)
        (folder / "deploy").chmod(0o755)

    def output(self) -> str:
        """What the latest script has printed so far."""
        return (self._folder / "output").read_text()

    async def follow(self, section: str, places: Mapping[str, object]) -> None:
        """Run the script of a section, with each of `places` replaced."""
        await self.run(put(code(section, "sh", PAGE), places))

    async def run(self, script: str) -> None:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        env = {**os.environ, "PATH": path, "MESHLB_ADMIN": f"127.0.0.1:{self._node.admin_port}"}
        with (self._folder / "output").open("w") as output:
            shell = await asyncio.create_subprocess_exec(
                "sh", "-ec", script, cwd=self._folder, env=env, stdout=output, stderr=output
            )
        while shell.returncode is None:
            await asyncio.sleep(0.02)
            for backend in self._backends:
                if (wanted := self._folder / f"{backend.name}.wanted").exists():
                    backend.kill()
                    backend.start()
                    await asyncio.to_thread(backend.wait_accepting)
                    wanted.unlink()
        assert shell.returncode == 0, self.output()


class User:
    """A session, each request of which goes to a random node. Whatever fails raises an error.

    Attributes:
        process: the backend and process that has answered last.
        done: how many requests, long requests, messages and WebSockets it has had.
    """

    def __init__(
        self, kind: str, ports: Sequence[int], on_move: Callable[[str], None] = lambda left: None
    ) -> None:
        """`on_move` is called with the name of the backend that the session has left."""
        self.kind, self._ports, self._on_move = kind, ports, on_move
        self._fields = {kind: secrets.token_hex(8)} if kind == "X-Session" else {}
        self.process, self.is_leaving = "", False
        self.done: Counter[str] = Counter()

    async def get(self, path: str = "/") -> str:
        """Send a request, and return the backend and process that has answered."""
        reader, writer = await asyncio.open_connection("127.0.0.1", random.choice(self._ports))
        fields = "".join(f"{name}: {value}\r\n" for name, value in self._fields.items())
        writer.write(
            f"GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{fields}\r\n".encode()
        )
        try:
            head, _, body = (await reader.read()).decode().partition("\r\n\r\n")
        finally:
            writer.close()
        assert head.startswith("HTTP/1.1 200 "), f"{path} by {self.kind}: {head}"
        for line in head.split("\r\n"):
            if line.lower().startswith(f"set-cookie: {self.kind.lower()}"):
                self._fields["Cookie"] = line.partition(" ")[2].partition(";")[0]
        return body

    async def log_in(self) -> "User":
        self.process = await self.get("/login" if self.kind == "JSESSIONID" else "/")
        return self

    async def stay(self, *, long_s: float) -> None:
        """Click, wait for long requests and keep a WebSocket, until `is_leaving`."""
        await asyncio.gather(self._click(), self._wait_long(long_s), self._talk())

    async def _click(self) -> None:
        while not self.is_leaving:
            before, self.process = self.process, await self.get()
            self.done["requests"] += 1
            if before != self.process:
                self.done["moves"] += 1
                self._on_move(before.split()[0])
            await asyncio.sleep(random.uniform(0.2, 0.4))

    async def _wait_long(self, long_s: float) -> None:
        while not self.is_leaving:
            await self.get(f"/slow/{long_s}")
            self.done["long requests"] += 1

    async def _talk(self) -> None:
        while not self.is_leaving:
            url, process = f"ws://127.0.0.1:{random.choice(self._ports)}/", self.process
            async with connect(
                url, additional_headers=self._fields, open_timeout=None, ping_interval=None
            ) as client:
                self.done["WebSockets"] += 1
                try:
                    while not self.is_leaving:
                        await client.send("hello")
                        process = str(await client.recv())
                        self.done["messages"] += 1
                        await asyncio.sleep(0.4)
                except ConnectionClosed:
                    assert client.close_code == COME_BACK, f"a WebSocket to {process} was cut"
                    self._on_move(process.split()[0])
