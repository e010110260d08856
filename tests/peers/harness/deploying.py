"""The two sides of a deployment: an operator who runs the manual's scripts, and users."""

import asyncio
import random
import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from subprocess import PIPE

from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PYTHON, REPOSITORY, Child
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

PROGRAM = '#!/bin/sh\nIFS="|"\necho "${0##*/}|$*"\nread status\nexit "$status"\n'
"""Has the test carry out a command of a script: it forks meshlb, which is quicker than a start."""

ASK = 'ask() { ln -s "$2" "$1"; while [ -L "$1" -a -e /proc/$PPID ]; do sleep 0.1; done; }; ask %s'
"""Has the test carry out the `./deploy` of a rollout."""

UNJUDGED = ("--observe=0s", "--min-requests=0", "--max-slowdown=inf")


class Operator:
    """Runs the scripts of the manual at one node; `./deploy` kills and starts a backend."""

    def __init__(self, node: Node, backends: Sequence[Backend]) -> None:
        self._node, self._log = node, node.folder / "output"
        self._backends = {backend.name: backend for backend in backends}
        for name in ("meshlb", "deploy"):
            (node.folder / name).write_text(PROGRAM)
            (node.folder / name).chmod(0o755)

    def output(self) -> str:
        """Return what the latest script has printed so far."""
        return self._log.read_text()

    async def follow(self, section: str, places: Mapping[str, object]) -> None:
        """Run the script of a section, with each of `places` replaced."""
        script, folder = put(code(section, "sh", PAGE), places), self._node.folder
        self._log.write_text("")
        shell = await asyncio.create_subprocess_exec(
            "/bin/sh", "-c", script, cwd=folder, env={"PATH": str(folder)}, stdin=PIPE, stdout=PIPE
        )
        assert shell.stdin is not None
        assert shell.stdout is not None
        async for line in shell.stdout:
            shell.stdin.write(b"%d\n" % await self._run(*line.decode().strip().split("|")))
        assert await shell.wait() == 0, self.output()

    async def _run(self, program: str, *words: str) -> int:
        if program == "meshlb":
            asked = self._node.folder / "asked"
            if words[0] == "rollout":
                words = (*(word.replace("./deploy", ASK % asked) for word in words), *UNJUDGED)
            argv = [PYTHON, "-m", "meshlb", *words, "--admin", f"127.0.0.1:{self._node.admin_port}"]
            command = Child(" ".join(words), argv, self._log)
            command.start()
            ended = asyncio.ensure_future(asyncio.to_thread(command.wait))
            while not (await asyncio.wait([ended], timeout=0.05))[0]:
                if asked.is_symlink():
                    await self._run("deploy", asked.readlink().name)
                    asked.unlink()
            return await ended
        if program == "deploy":
            backend = self._backends[words[0]]
            backend.kill()
            backend.start()
            await asyncio.to_thread(backend.wait_accepting)
        return 0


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

    async def log_in(self) -> User:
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
