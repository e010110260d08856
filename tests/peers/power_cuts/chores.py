"""An operator's commands on a recorded disk, and what a power cut leaves of them.

After a cut, each chore that had ended must still be in force. The interrupted one is repeated, and
must succeed. All machines have their files on that disk, and lose power together.
"""

import json
import math
import os
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import httpx
from redis import Redis

from tests.peers.harness.authority import Pebble, shown
from tests.peers.harness.backends import Backend, tool
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.network import Namespace
from tests.peers.harness.place import LOOPBACK, Place
from tests.peers.power_cuts.disk import run
from tests.peers.power_cuts.life import lose_shared_memory

PHASES = "init", "acme", "join", "push", "rotate", "restore"
FIRST, SECOND = "10.9.0.1", "10.9.0.2"
SESSIONS = 20
CREDENTIALS = {
    "secret": "secret",
    "token": "token",
    "redis-password": "redis-password",
    "ca": "issuer.pem",
}

ACME = """
[[listener]]
name = "secure"
bind = "0.0.0.0:{0.tls_port}"
pool = "app"
[listener.tls.acme]
names = ["shop.test"]
directory = "{0.directory}"
ca_file = "{0.ca}"
challenge = "tls-alpn-01"
accept_terms = true
"""


class Chore(NamedTuple):
    phase: str
    do: Callable[[], object]
    check: Callable[[], object] = lambda: None


class Machine:
    def __init__(self, folder: Path, name: str, address: str, place: Place = LOOPBACK) -> None:
        self.folder, self.address = folder / "disk" / name, address
        self.config = self.folder / "node.toml"
        argv = [PYTHON, "-m", "meshlb", "run", str(self.config)]
        self.node = Child(name, argv, folder / f"{name}.log", place=place)
        self.where = f"--folder={self.folder}", f"--address={address}"
        self._admin = (
            f"--admin=https://{address}:7900",
            f"--token-file={self.folder}/token",
            f"--admin-ca={self.folder}/ca.pem",
        )

    def set_up(self, *words: str, unless: str = "this machine has a node") -> None:
        done = command(*words, *self.where, place=self.node.place)
        assert done.returncode == 0 or unless in done.stderr, done.stderr

    def tell(self, *words: str) -> str:
        done = command(*words, *self._admin)
        assert done.returncode == 0, f"{words}: {done.stdout} {done.stderr}"
        return done.stdout

    def status(self) -> dict[str, Any]:
        return json.loads(self.tell("status", "--json"))

    def is_ready(self) -> bool:
        assert self.node.is_running, self.node.output()[-300:]
        with suppress(httpx.HTTPError, FileNotFoundError):
            trust = ssl.create_default_context(cafile=self.folder / "ca.pem")
            url = f"https://{self.address}:7900/readyz"
            response = httpx.get(url, verify=trust, trust_env=False)
            return response.is_success or "unfit" in response.text  # One has no backends.
        return False

    def credential(self, name: str) -> list[str]:
        lines = (self.folder / CREDENTIALS[name]).read_text().splitlines()
        return [line for line in lines if not line.startswith("#")]

    def redis(self) -> Redis:
        password, ca = self.credential("redis-password")[0], str(self.folder / "ca.pem")
        return Redis(self.address, password=password, ssl=True, ssl_ca_certs=ca)


class Operator:
    """Sets up a pair, changes it, and restores its backup on a machine that replaces both."""

    def __init__(self, folder: Path, backends: Sequence[Backend], phases: Sequence[str]) -> None:
        self._folder, self._backends, self._mounts = folder, backends, ExitStack()
        other = Namespace()
        run(
            tool("ip"),
            "link",
            "add",
            "near",
            "up",
            "type",
            "veth",
            "peer",
            "far",
            "netns",
            f"/proc/{os.getpid()}/fd/{other.descriptor}",
        )
        run(tool("ip"), "address", "add", f"{FIRST}/24", "dev", "near")
        other.ip("link set lo up", "link set far up", f"address add {SECOND}/24 dev far")
        self._first, self._second = (
            Machine(folder, "lb-1", FIRST),
            Machine(folder, "lb-2", SECOND, other),
        )
        self._spare = Machine(folder, "spare", FIRST)
        self._running: list[Machine] = []
        self._noted: dict[str, Any] = {}
        """What the recording has seen; a repeated chore does not change it."""
        if "acme" in phases:
            self._pebble = Pebble(
                folder / "pebble", [FIRST], PEBBLE_VA_NOSLEEP="1", PEBBLE_WFE_NONCEREJECT="0"
            )
            self._pebble.start()
        chores = [
            Chore("init", self._init),
            Chore("acme", self._order, self._check_certificate),
            Chore("join", self._join),
            *(
                Chore("push", partial(self._push, n), partial(self._check_push, n))
                for n in (1, 2, 3)
            ),
            *(
                Chore("rotate", partial(self._rotate, name), partial(self._check_rotation, name))
                for name in CREDENTIALS
            ),
            Chore("restore", self._back_up, self._check_backup),
            Chore("restore", self._restore, self._check_sessions),
        ]
        self._chores = [each for each in chores if each.phase in ("init", *phases)]
        self._began_at: list[float] = []
        self.ended_at: list[float] = []
        self._off_at = math.inf

    def close(self) -> None:
        run(tool("ip"), "link", "delete", "near")

    def phase_at(self, at: float) -> str | None:
        begun = sum(each <= at for each in self._began_at)
        return self._chores[begun - 1].phase if begun and at < self._off_at else None

    def live(self) -> None:
        """Do all chores; a flush follows each, so that a cut can come right after its end."""
        try:
            for chore in self._chores:
                self._began_at.append(time.monotonic())
                chore.do()
                self.ended_at.append(time.monotonic())
                run("touch", self._folder / "disk")
                run("sync", "--file-system", self._folder / "disk")
                chore.check()
        finally:
            self._off_at = time.monotonic()
            self._switch_off()

    def resume(self, cut_at: float) -> None:
        """Boot after a cut, and raise `AssertionError` unless the operator can continue."""
        begun = self._chores[: sum(at <= cut_at for at in self._began_at)]
        ended = begun[: sum(at <= cut_at for at in self.ended_at)]
        interrupted = begun[len(ended) :]
        if begun[-1].do == self._restore:
            ended = [] if interrupted else begun[-1:]
        self._issued = self._noted.get("certificate")
        made = {self._init: self._first, self._join: self._second, self._restore: self._spare}
        for machine in made.values():
            machine.node.log = self._folder / f"{machine.node.name}-{cut_at:.4f}.log"
        booting = [made[each.do] for each in ended if each.do in made]
        if begun[-1].do == self._join and interrupted and (self._second.folder / "data").exists():
            booting.append(self._second)  # It has run, and may have a vote.
        try:
            self._boot(*booting)
            for chore in ended:
                chore.check()
            for chore in interrupted:
                chore.do()
                chore.check()
            for machine in self._running:
                with machine.redis() as client:
                    client.set("after", "the cut")
                for line in machine.node.output().splitlines():
                    assert "damaged" not in line, line
                    assert "Traceback" not in line, line
        finally:
            self._switch_off()

    def _boot(self, *machines: Machine) -> None:
        for machine in (each for each in machines if each not in self._running):
            if machine is self._first:  # Like a packaged node, it cannot rename over its file.
                run("mount", "--bind", machine.config, machine.config)
                self._mounts.callback(run, "umount", "--lazy", machine.config)
            machine.node.start()
            self._running.append(machine)
        wait_until(
            lambda: sum(map(Machine.is_ready, self._running)) == len(self._running), "all are ready"
        )

    def _switch_off(self) -> None:
        while self._running:
            self._running.pop().node.kill()
        self._mounts.close()
        lose_shared_memory()

    # The chores ----------------------------------------------------------------------------

    def _init(self) -> None:
        first, backend = self._first, f"--backend=127.0.0.1:{self._backends[0].port}"
        first.set_up("init", "--tls", "--redis", backend)
        own, draft = first.folder / "own.toml", first.folder / "draft"
        if "[node]" not in own.read_text():  # Both machines have the same host name.
            draft.write_text(own.read_text() + '[node]\nname = "lb-1"\n')
            run("sync", draft)
            run("sync", draft.replace(own).parent)
        self._boot(first)

    def _join(self) -> None:
        self._second.set_up("join", command("invite", self._first.where[0]).stdout.strip())
        self._boot(self._second)
        wait_until(lambda: len(self._first.status()["voters"]) == 2, "both vote")

    def _send(self, name: str, text: str, included: str = "") -> None:
        (folder := self._folder / name).mkdir(exist_ok=True)
        (folder / "node.toml").write_text(self._noted.setdefault(name, text))
        (folder / "more.toml").write_text(included)
        self._first.tell("push", str(folder / "node.toml"))

    def _certificate(self) -> bytes | None:
        return shown(FIRST, self._pebble.tls_port, "shop.test", self._pebble.root())

    def _order(self) -> None:
        self._send("acme", self._first.config.read_text() + ACME.format(self._pebble))
        wait_until(self._certificate, "the certificate is issued")
        self._issued = self._certificate()
        self._noted.setdefault("certificate", self._issued)

    def _check_certificate(self) -> None:
        wait_until(self._certificate, "the certificate is served")
        assert self._certificate() == self._issued, "the certificate was lost, and ordered again"

    def _push(self, number: int) -> None:
        """Add a pool, and shift all blocks of the file; the last push has an included file."""
        pool = f'[pool.push-{number}]\nbackend = [{{ name = "s1", address = "127.0.0.1:9" }}]\n'
        text = "# A long file has several blocks.\n" * 150 + self._first.config.read_text()
        if number == 3:
            self._send("push-3", f'include = ["more.toml"]\n{text}', pool)
        else:
            self._send(f"push-{number}", text + pool)

    def _check_push(self, number: int) -> None:
        for machine in self._running:
            files = "".join(path.read_text() for path in machine.folder.glob("*.toml"))
            assert f"[pool.push-{number}]" in files, f"{machine.node.name} lacks push {number}"

    def _rotate(self, name: str) -> None:
        self._noted.setdefault(name, self._first.credential(name))
        self._first.tell("keys", "rotate", name)
        if name != "secret":
            self._first.tell("keys", "rotate", name, "--finish")

    def _check_rotation(self, name: str) -> None:
        for machine in self._running:
            assert machine.credential(name) == self._first.credential(name) != self._noted[name], (
                name
            )

    def _backup(self) -> tuple[str, str]:
        return f"{self._folder}/disk/backup", f"--key-file={self._folder}/disk/key"

    def _back_up(self) -> None:
        with self._first.redis() as client:
            for number in range(SESSIONS):
                client.set(f"saved-{number}", number)
                with httpx.Client(trust_env=False, verify=False) as visitor:
                    for _ in range(2):
                        visitor.get(f"http://{FIRST}/").raise_for_status()
        assert self._noted.setdefault("pins", self._first.status()["pins"])
        self._first.tell("backup", *self._backup(), self._first.where[0])

    def _check_backup(self) -> None:
        self._first.tell("restore", "--check", *self._backup())

    def _restore(self) -> None:
        self._switch_off()
        if not (self._spare.folder / "data").exists():  # Without systemd, it takes two calls.
            done = command("restore", "--init", *self._backup(), *self._spare.where)
            assert self._spare.config.exists(), done.stderr
        self._boot(self._spare)
        self._spare.set_up("restore", "--init", *self._backup())

    def _check_sessions(self) -> None:
        with self._spare.redis() as client:
            values = len(client.keys("saved-*"))
        pins = self._spare.status()["pins"]
        assert (pins, values) == (self._noted["pins"], SESSIONS), (
            f"{pins} pins and {values} values are left"
        )
