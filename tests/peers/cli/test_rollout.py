"""`meshlb rollout` at three real nodes. Each story has its own pool, and they run side by side."""

import asyncio
import json
import os
import random
import secrets
import signal
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import PATIENCE_S, PYTHON, Child, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.deploying import KINDS, STICKY, User
from tests.peers.harness.mesh import Mesh, Node
from tests.peers.harness.recipes import Tables

NAMES = ("s1", "s2", "s3")
QUICK = ("--observe", "300ms", "--min-requests", "10")
ANY_SPEED = ("--max-slowdown", "inf")
SLOW_S = 0.7
ROLLOUT_S = 5 * PATIENCE_S
CLICKS_MAX = 6
"""The requests that a shop has running, so that a slower machine gets less traffic."""


class Shop:
    """Three backends whose releases are the last words of their files, and their users."""

    def __init__(self, name: str, folder: Path) -> None:
        self.name, self.folder = name, folder / name
        self.servers: list[asyncio.Server] = []
        self.ports: list[int] = []
        self.paths: dict[User, list[str]] = {}
        self.failures = self.requests = 0
        self.usual_s = 0.0
        self.hanging: list[asyncio.StreamWriter] = []
        self.mesh: Mesh
        self.node: Node

    async def open(self, port: int) -> str:
        """Start the backends, and return the configuration."""
        self.folder.mkdir()
        listed = []
        for name in NAMES:
            (self.folder / name).write_text("old\n")
            self.servers.append(await asyncio.start_server(partial(self._serve, name), "127.0.0.1"))
            address = f"127.0.0.1:{self.servers[-1].sockets[0].getsockname()[1]}"
            listed.append(f'{{ name = "{name}", address = "{address}" }}')
        pools, target = {self.name: listed}, f'pool = "{self.name}"'
        rules = f'balance = "round-robin"\nsticky = [{STICKY}]'
        if self.name == "canary":
            pools = {"green": listed[:1], "blue": listed[1:]}
            target = "routes = [{ split = { blue = 100, green = 0 } }]"
        if self.name == "tcp":
            target, rules = f'{target}\nprotocol = "tcp"', ""
        every = "500ms" if self.name in ("canary", "failing") else "5s"
        panic = ', panic_below = "50%"' * (self.name == "canary")
        health = f'health = {{ path = "/health", interval = "{every}", timeout = "20s"{panic} }}'
        return f'[[listener]]\nname = "{self.name}"\nbind = "0.0.0.0:{port}"\n{target}\n' + "".join(
            f"[pool.{pool}]\n{rules}\n{health}\nbackend = [{', '.join(backends)}]\n"
            for pool, backends in pools.items()
        )

    async def _serve(
        self, name: str, read: asyncio.StreamReader, out: asyncio.StreamWriter
    ) -> None:
        try:
            with suppress(OSError, EOFError):
                while True:
                    path = (await read.readuntil(b"\r\n\r\n")).split()[1]
                    release = self._behaviour(name, path)
                    if release == "hang":
                        self.hanging.append(out)
                        await read.read()
                    if release in ("mute", "hang"):
                        return
                    await asyncio.sleep(SLOW_S + 4 * self.usual_s if release == "slow" else 0)
                    head = f"HTTP/1.1 {release if release.isdigit() else 200} -\r\n"
                    if path == b"/login":
                        head += f"Set-Cookie: JSESSIONID={secrets.token_hex(16)}\r\n"
                    out.write(f"{head}Content-Length: 2\r\n\r\n{name}".encode())
                    if self.name == "tcp":
                        return
        finally:
            out.close()

    def _behaviour(self, name: str, path: bytes) -> str:
        release = (self.folder / name).read_text().split()[-1]
        if path == b"/health":
            is_sick = release == "sick" or (release == "sickening" and self.requests)
            return "500" if is_sick else "old"
        if release in ("404", "hang", "sickening"):
            self.requests += 1
            return "old" if self.requests % 3 else release
        return "500" if release == "sick" else release

    def releases(self) -> list[str]:
        """Return what has been installed at each backend."""
        return [" ".join((self.folder / name).read_text().split()[1:]) for name in NAMES]

    def install(self, release: str) -> str:
        return f'echo {release} >> {self.folder}/"$MESHLB_BACKEND"'

    def rolling(self, release: str, then: str = "") -> list[str]:
        deploy = self.install(release) + then
        return ["--pool", self.name, "--deploy", deploy, "--drain", "0s", "--move", "0s", *QUICK]

    async def log_in(self, count: int) -> None:
        for number in range(count):
            user = await User(KINDS[number % len(KINDS)], self.ports).log_in()
            self.paths[user] = [await user.get()]

    async def click(self, user: User) -> None:
        try:
            began_at = time.monotonic()
            backend, path = await user.get(), self.paths.get(user)
            if backend != "s1":
                self.usual_s += (time.monotonic() - began_at - self.usual_s) / 5
            if path and path[-1] != backend:
                path.append(backend)
        except AssertionError, OSError:
            self.failures += 1

    async def serves_all(self) -> bool:
        before = self.failures
        for user in [*self.paths, *(User(KINDS[0], self.ports) for _ in range(9))]:
            await self.click(user)
        return self.failures == before

    async def command(self, *words: str, repeats: int = 3) -> tuple[int, Any]:
        done = await asyncio.to_thread(meshlb, self.node, *words, "--json", patience_s=ROLLOUT_S)
        print(self.name, done.stderr, sep=":\n")
        report = json.loads(done.stdout)
        if report.get("outcome") in ("timeout", "unknown") and repeats:  # A node was slow.
            return await self.command(*words, repeats=repeats - 1)
        return done.returncode, report

    async def roll_out(self, *words: str) -> tuple[int, Any]:
        """Run a rollout while the users click, or new visitors if there are no users."""
        command = asyncio.ensure_future(self.command("rollout", *words))
        running: list[asyncio.Task[None]] = []
        async with asyncio.TaskGroup() as clicks:
            while not command.done():
                running = [click for click in running if not click.done()]
                if len(running) < CLICKS_MAX + len(self.hanging):
                    user = random.choice([*self.paths] or [User(KINDS[0], self.ports)])
                    running.append(clicks.create_task(self.click(user)))
                await asyncio.sleep(0.05)
            for click in running if self.hanging else ():
                click.cancel()
        return await command


async def good(shop: Shop) -> None:
    await shop.log_in(60)
    code, report = await shop.command("rollout", *shop.rolling("new"), "--dry-run")
    assert (code, len(report["steps"]), shop.releases()) == (0, 3, ["", "", ""])
    page = shop.folder / "report.html"
    words = [*shop.rolling("new", " # hunter2"), *ANY_SPEED, "--report", str(page)]
    code, report = await shop.roll_out(*words, "--max-errors=100")  # A stall looks like a hang.
    assert (code, shop.releases(), shop.failures) == (0, ["new"] * 3, 0)
    assert "may not get" not in str(report["warnings"])
    assert [step["result"] for step in report["steps"]] == ["passed", "passed", "unjudged"]
    assert await shop.serves_all()
    assert {path[0] for path in shop.paths.values() if len(path) > 2} == {"s1"}
    assert "Passed" in page.read_text()
    assert "hunter2" not in page.read_text() + json.dumps(report)


async def stops_at_the_first(shop: Shop, release: str, reason: str, *more: str) -> None:
    code, report = await shop.roll_out(*shop.rolling(release), *more)
    assert (code, shop.releases()) == (1, [release, "", ""])
    assert reason in report["reason"]
    assert await shop.serves_all()


async def sick(shop: Shop) -> None:
    await stops_at_the_first(shop, "sick", "health check", "--timeout", "3s")
    assert not shop.failures


async def slow(shop: Shop) -> None:
    await stops_at_the_first(shop, "slow", "responses took", "--max-errors=100")


async def lost(shop: Shop) -> None:
    await stops_at_the_first(shop, "404", "got a 4xx status", *ANY_SPEED, "--max-errors=100")


async def hanging(shop: Shop) -> None:
    await stops_at_the_first(shop, "hang", "had no answer", *ANY_SPEED)


async def tcp(shop: Shop) -> None:
    await stops_at_the_first(shop, "mute", "failed (old: 0")


async def failing(shop: Shop) -> None:
    await shop.log_in(60)
    await stops_at_the_first(shop, "500", "failed (old: 0", *ANY_SPEED)
    shop.paths.clear()
    # The backend is down for a while, as in a real restart.
    words = shop.rolling("sick", f"; sleep 2; {shop.install('new')}; test $MESHLB_BACKEND = s1")
    code, _ = await shop.roll_out(*words, *ANY_SPEED, "--rollback", shop.install("old"))
    assert (code, shop.releases()) == (1, ["500 sick new old", "sick new old", ""])
    assert await shop.serves_all()


async def late(shop: Shop) -> None:
    then = f"; test $MESHLB_BACKEND = s1 || echo 500 >> {shop.folder}/s1"
    code, report = await shop.roll_out(*shop.rolling("new", then), *ANY_SPEED, "--min-requests=20")
    assert (code, report["reason"][:3], shop.releases()) == (1, "s1:", ["new 500", "new", ""])
    assert await shop.serves_all()


async def quiet(shop: Shop) -> None:
    await shop.command("maintenance", "quiet/s1")
    code, report = await shop.command("rollout", *shop.rolling("new"), "--timeout", "5s")
    assert (code, report["outcome"], shop.releases()) == (3, "inconclusive", ["", "new", ""])
    assert "s2 has too little traffic to be judged; either send" in str(report["warnings"])
    code, report = await shop.command("rollout", *shop.rolling("new"), "s3")
    assert (code, "is the last backend" in report["reason"]) == (1, True)
    assert await shop.serves_all()


async def idle(shop: Shop) -> None:
    await shop.log_in(3)
    _, report = await shop.roll_out(*shop.rolling("new"), "--dry-run")
    assert "so s1 may not get the 10 requests" in str(report["warnings"])
    await shop.log_in(9)
    words = [*shop.rolling("new"), "--timeout=5s", "--min-requests=9999", *ANY_SPEED]
    words += ["--rollback", shop.install("old"), "--max-errors=100"]
    code, report = await shop.command("rollout", *words)
    assert (code, "needs traffic" in str(report)) == (3, False)
    await shop.log_in(60)
    code, report = await shop.roll_out(*words)
    assert (code, shop.releases()) == (3, ["new old new", "", ""])
    assert "s1" in {await user.get() for user in shop.paths}


async def canary(shop: Shop) -> None:
    words = ("--canary", "green", "--steps", "30,100", *QUICK, *ANY_SPEED)
    (shop.folder / "s1").write_text("500")
    code, report = await shop.roll_out(*words)
    assert (code, [step["name"] for step in report["steps"]]) == (1, ["green at 30 %"])
    assert await shop.serves_all()
    (shop.folder / "s1").write_text("sickening")
    code, report = await shop.roll_out(*words, "--observe=1h", "--max-errors=100")
    assert (code, "serves although its check fails" in report["reason"]) == (1, True)
    (shop.folder / "s1").write_text("new")
    assert (await shop.roll_out(*words, "--max-errors=100"))[0] == 0
    assert {await User(KINDS[0], shop.ports).get() for _ in range(9)} == {"s1"}


async def interrupted(shop: Shop) -> None:
    gate = shop.folder / "gate"
    wait = f"while [ $MESHLB_BACKEND = s2 -a ! -e {gate} -a -e /proc/{os.getpid()} ]"
    words = ["rollout", *shop.rolling("new", f"; {wait}; do sleep 0.1; done"), "--min-requests=0"]
    admins = [f"--admin=127.0.0.1:{node.admin_port}" for node in shop.mesh.nodes]

    async def begin(name: str, until: str) -> Child:
        child = Child(name, [PYTHON, "-m", "meshlb", *words, *admins], shop.folder / name)
        child.start()
        await asyncio.to_thread(wait_until, lambda: until in child.output(), until)
        return child

    first = await begin("first", "s2: running")
    code, report = await shop.command(*words)
    assert (code, "another rollout" in report["reason"]) == (1, True)
    first.kill()
    second = await begin("second", "continuing")
    second.signal(signal.SIGTERM)
    assert await asyncio.to_thread(second.wait) == 130
    third = await begin("third", "continuing")
    await asyncio.gather(*(task for task in asyncio.all_tasks() if task.get_name() in STORIES))
    assert shop.releases() == ["new", "new", ""]
    shop.mesh.nodes[0].kill()
    gate.touch()
    assert await asyncio.to_thread(third.wait) == 0, third.output()
    assert shop.releases() == ["new", "new new", "new"]


STORIES: dict[str, Callable[[Shop], Awaitable[None]]] = {
    story.__name__: story
    for story in (good, sick, slow, lost, hanging, tcp, failing, late, quiet, idle, canary)
}


def test_a_good_release_reaches_all_backends_and_a_bad_one_only_the_first(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    turns = asyncio.Semaphore(5)  # More would keep the nodes of a slow machine from answering.

    async def in_turn(shop: Shop) -> None:
        async with turns:
            await STORIES.get(shop.name, interrupted)(shop)

    async def tell() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(STORIES) + 1))
        shops = [Shop(name, tmp_path) for name in (*STORIES, "interrupted")]
        tables = Tables("".join([await shop.open(port) for port, shop in enumerate(shops)]))
        mesh, tasks = await asyncio.to_thread(start_mesh, tables=tables.tables), []
        for port, shop in enumerate(shops):
            shop.mesh, shop.ports = mesh, tables.ports(mesh, port)
            shop.node = mesh.nodes[port % len(mesh.nodes)]
            tasks.append(asyncio.ensure_future(in_turn(shop)))
            tasks[-1].set_name(shop.name)
        await asyncio.wait(tasks)
        for server in (server for shop in shops for server in shop.servers):
            server.close()
        if errors := [error for task in tasks if (error := task.exception())]:
            raise BaseExceptionGroup("stories have failed", errors)

    asyncio.run(tell())
