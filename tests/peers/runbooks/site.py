"""The manual's cluster `shop`: Debian machines with systemd, two backends, and their users.

Owns what an operator does without meshlb: machines, addresses, DNS, packages and certificates.
"""

import compileall
import itertools
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.fakes.certificates import DAY, Authority
from tests.peers.harness import backends, history
from tests.peers.harness.c_part import add_module
from tests.peers.harness.child import REPOSITORY, Child, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.machine import Machine
from tests.peers.harness.network import Host, Network
from tests.peers.harness.package import built_package, later_version
from tests.peers.runbooks.traffic import Credentials, Traffic

EARLIER, THIS, LATER = "0.10.0", "0.11.0", "0.12.0"
"""The releases that the pages name. The first is the real one; the others are this checkout."""

LIBRARIES = "libraries.tar"
ETC, HOME = "/etc/meshlb", "/srv"
INIT = (
    "meshlb init --tls --redis --name shop"
    " --backend 10.0.1.1:9001 --backend 10.0.1.2:9001 --health /healthz"
)
MEMBER_TLS = '[cluster.tls]\ncert = "member.pem"\nkey = "member.key"\nca = "members-ca.pem"\n'
LOGIN = f"umask 077; set -o pipefail; export HOME={HOME}; cd; "


@contextmanager
def packages(
    folder: Path, releases: tuple[str, ...] = (EARLIER, THIS, LATER)
) -> Iterator[dict[str, Path]]:
    """Make a package of each release, with the libraries of the one that `make deb` has built.

    The libraries are the same in all, so a machine unpacks them only once, from `LIBRARIES`.
    """

    def take_libraries_out(program: Path) -> None:
        shutil.rmtree(program)
        inner = program.parent.relative_to(folder / "0")
        pack = ["tar", "--create", "--remove-files", "--file", folder / LIBRARIES, inner]
        subprocess.run(pack, cwd=folder / "0", check=True)
        program.mkdir(parents=True)

    def fill(release: str, program: Path) -> None:
        source = history.compiled(history.RELEASES[EARLIER]) if release == EARLIER else REPOSITORY
        compileall.compile_dir(source / "meshlb", quiet=2)
        shutil.rmtree(program)
        shutil.copytree(source / "meshlb", program)
        add_module(release, source, program.parent)
        subprocess.run(["chmod", "-R", "a+rX", program.parent], check=True)
        version = program / "version.py"
        version.write_text(f'{version.read_text()}\nNEXT_RELEASE = "{release}"\n')

    folder.mkdir()
    try:
        frame = later_version(built_package(), folder, "0", take_libraries_out)
        yield {LIBRARIES: folder / LIBRARIES} | {
            release: later_version(frame, folder, release, partial(fill, release))
            for release in releases
        }
    finally:
        shutil.rmtree(folder)


class Server(Machine):
    """A machine at which root types with a strict umask."""

    def shell(self, line: str) -> subprocess.CompletedProcess[str]:
        return self.execute("bash", "-c", f"exec 2>&1; {LOGIN}{line}")

    def run(self, line: str) -> str:
        done = self.shell(line)
        assert done.returncode == 0, f"{self.name}# {line}\n{done.stdout}"
        return done.stdout

    def read(self, name: str) -> str:
        return self.path(f"{ETC}/{name}").read_text()

    def write(self, path: str, content: bytes) -> None:
        self.path(path).touch(0o600)
        self.path(path).write_bytes(content)

    def edit(self, before: str, after: str) -> None:
        text = self.read("node.toml")
        assert before in text, f"{before} is not in:\n{text}"
        self.write(f"{ETC}/node.toml", text.replace(before, after, 1).encode())

    def wait_for_status(self, *expected: str) -> None:
        """Repeat `meshlb status` with this machine's credentials until it prints these words.

        It is forked from the tests, for a fraction of the CPU time of the installed command.
        """
        for name in ("ca.pem", "token"):
            (self.folder / name).write_text(self.read(name))
        options = (
            f"--admin=https://{self.host.address}:7900",
            f"--admin-ca={self.folder}/ca.pem",
            f"--token-file={self.folder}/token",
        )
        outputs = []

        def is_printed() -> bool:
            done = command("status", *options, place=self.host)
            outputs.append(done.stdout + done.stderr)
            return all(each in " ".join(outputs[-1].split()) for each in expected)

        wait_until(is_printed, lambda: f"{expected} in the status of {self.name}:\n{outputs[-1]}")


def set_address(host: Host, address: str) -> Host:
    host.address = address
    host.ip(
        "address flush dev eth0",
        f"address add {address}/16 dev eth0",
        "route replace default dev eth0",
    )
    return host


class RunbookSite:
    """`servers` are the members of the cluster, and `dns` the addresses that users know."""

    def __init__(
        self, network: Network, folder: Path, releases: dict[str, Path], *, certificates: bool
    ) -> None:
        self._network, self.folder, self._releases = network, folder, releases
        self._authority = Authority(folder) if certificates else None
        self._boots = itertools.count(1)
        self.numbers, self.subnets = itertools.count(1), itertools.count(5)
        self.release = THIS
        self.servers: list[Server] = []
        self.dns: list[str] = []
        self.backup: dict[str, bytes] = {}
        self.users = self._host("10.0.2.1")
        self.traffic = Traffic(self.users, lambda: list(self.dns))

    def _host(self, address: str) -> Host:
        return set_address(self._network.host(), address)

    def empty_server(self, name: str = "", address: str = "") -> Server:
        """Boot a machine; unless they are given, its name and address have never been used."""
        if not address:
            number = next(self.numbers)
            name, address = name or f"lb-{number}", f"10.0.0.{number}"
        server = Server(name, self._host(address), self.folder / f"{next(self._boots)}-{name}")
        server.boot()
        with self._releases[LIBRARIES].open("rb") as libraries:
            subprocess.run([*server.entry(), "tar", "--extract"], stdin=libraries, check=True)
        # Each call of dpkg would read the names of all files of this system.
        server.run("find /var/lib/dpkg/info -name '*.list' -size +8k | xargs -r truncate --size=0")
        return server

    def new_server(self, name: str = "", address: str = "") -> Server:
        """Prepare a machine as "Add a machine" says."""
        server = self.empty_server(name, address)
        package = self.download(server, self.release)
        server.run(f"dpkg --install {package} && rm {package}")
        if self._authority:
            own = self._authority.sign(server.name, ends=365 * DAY)
            server.write(f"{ETC}/member.pem", own.cert.read_bytes())
            server.write(f"{ETC}/member.key", own.key.read_bytes())
        self.servers.append(server)
        return server

    def download(self, server: Server, release: str) -> str:
        path = f"{HOME}/meshlb_{release}_amd64.deb"
        server.put(self._releases[release], path)
        return path

    def destroy(self, server: Server) -> None:
        """Switch a machine off for ever, and keep its log."""
        server.log.write_text(server.output())
        self._network.unplug(server.host)
        server.kill()
        if server in self.servers:
            self.servers.remove(server)

    def update_dns(self) -> None:
        self.dns = [each.host.address for each in self.servers]

    def give_credentials(self, server: Server) -> None:
        """Give the applications the password and the CA that this machine has."""
        password = server.read("redis-password").strip()
        self.traffic.credentials = Credentials(password, server.read("ca.pem"))

    def found(self) -> None:
        """Start the backends and three nodes, and give each user a session."""
        for name, address in ("s1", "10.0.1.1"), ("s2", "10.0.1.2"):
            http = f"server {{ listen 9001; return 200 {name}; }}"
            backends.start(
                [backends.nginx_with(http, name, self.folder, 9001, self._host(address))]
            )
        first = self.new_server()
        first.run(INIT)
        first.edit("[pool.app]\n", '[pool.app]\nbalance = "round-robin"\n')
        first.edit("sticky = [", 'sticky = [{ by = "header", name = "X-Session" }, ')
        if self._authority:
            first.write(f"{ETC}/members-ca.pem", self._authority.ca.read_bytes())
            first.edit("[admin]\n", f"{MEMBER_TLS}\n[admin]\n")
        first.run("meshlb upgrade" if self._authority else "meshlb reload")
        token = first.says("meshlb", "invite").strip()
        for _ in range(2):
            self.new_server().run(f"echo {token} | meshlb join -")
        self.give_credentials(first)
        self.check()

    def check(self) -> None:
        """Check that all is well on every machine, and that every user has its session."""
        names = sorted(each.name for each in self.servers)
        voters = f"voters {', '.join(names)} "
        expected = "All is well", f"{len(names)} alive", voters, f"meshlb {self.release}"
        for server in self.servers:
            server.wait_for_status(*expected)
            log = server.output()
            assert "Traceback" not in log, log
            secret = r"-regex '.*/\(secret\|token\|redis-password\|issuer.pem\|member.key\)'"
            assert not server.run(f"find {ETC} {secret} -perm /o+rw"), "all users can read these"
        self.update_dns()
        wait_until(self.traffic.visit_all, lambda: f"all are served: {self.traffic.last_error}")
        assert not self.traffic.lost, f"sessions were lost: {self.traffic.lost}"


@contextmanager
def running_site(
    folder: Path, releases: dict[str, Path], *, certificates: bool
) -> Iterator[RunbookSite]:
    folder.mkdir()
    with Network() as network:
        site, earlier = (
            RunbookSite(network, folder, releases, certificates=certificates),
            [*Child.started],
        )
        try:
            site.found()
            with site.traffic.flowing():
                yield site
        finally:
            for child in set(Child.started).difference(earlier):
                child.log.write_text(child.output())
                child.kill()
