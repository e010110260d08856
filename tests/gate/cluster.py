"""Three nodes of one program in lockstep, the first of them under callgrind."""

import base64
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.bench import deployed, https_load
from tests.bench.application import PAGE_BYTES
from tests.fakes.certificates import DAY, Authority, Files
from tests.gate.clients import Connection
from tests.gate.lockstep import Command, Lockstep, build_library, require_header
from tests.gate.programs import Program
from tests.peers.harness.backends import Backend
from tests.peers.harness.mesh import COOKIE, HEADER, Mesh, Node, Plan
from tests.peers.harness.ports import free_port

SECRET = base64.b64encode(bytes(range(32))).decode()
"""The secret is always the same, so that the same node decides on a key."""

SETTLE_S = 20.0
"""The virtual time after which a new cluster has only its periodic work left."""

KEYED_PATH = "/keyed"
"""The route to the pool that is sticky by a header."""

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{port}"
protocol = "http"
pool = "app"
http2 = true
tls = {{ cert = "{files.cert}", key = "{files.key}" }}
{ingress}
[[listener.routes]]
path = "{keyed_path}"
pool = "keyed"
"""


@dataclass(frozen=True, slots=True)
class Equipment:
    """The files that all clusters of a run share."""

    library: Path
    origin: Path
    certificate: Files

    @classmethod
    def build(cls, folder: Path) -> Equipment:
        require_header("openssl/sha.h", package="libssl-dev")
        https_load.build(folder, ["https_origin"])
        certificate = Authority(folder).sign("gate", names=(https_load.HOST,), ends=90 * DAY)
        certificate.key.chmod(0o600)
        return cls(build_library(folder), folder / "https_origin", certificate)


class Cluster:
    """The running nodes; `counted` is the one under callgrind."""

    def __init__(self, lockstep: Lockstep, nodes: list[Node]) -> None:
        self.lockstep, self.nodes, self.counted = lockstep, nodes, nodes[0]
        self._dumps = 0

    def wake_ups(self) -> int:
        """Return how often the threads of all nodes have woken so far."""
        return sum(self.lockstep.wake_ups[node.pid] for node in self.nodes)

    def take_instructions(self, label: str = "warm-up") -> int:
        """Return the instructions of the counted node since the last call; `label` their profile.

        Callgrind begins to count at the first call, because that makes the node much slower.
        """
        if not self._dumps:
            self.lockstep.tell(self.counted.pid, Command.INSTRUMENT)
        self.lockstep.tell(self.counted.pid, Command.DUMP_COUNTS)
        self._dumps += 1
        dump = self.counted.folder / f"callgrind.{self._dumps}"
        return instructions_in(dump.rename(self.profile(label)).read_text())

    def profile(self, label: str) -> Path:
        """Return the file with the latest profile that has this label."""
        return self.counted.folder / f"callgrind.{label}"


def instructions_in(profile: str) -> int:
    """Return the total of one of callgrind's profiles."""
    total = re.search(r"\ntotals: (\d+)\n", profile)
    if total is None:
        raise ValueError(f"expected a profile that ends with its totals, got {profile[-80:]!r}")
    return int(total[1])


@contextmanager
def running(
    program: Program, equipment: Equipment, folder: Path, *, seed: int
) -> Iterator[Cluster]:
    """Start a cluster and its backends in `folder`, and let it come to rest."""
    program.install(folder)
    ports = [free_port(), free_port()]
    plan = Plan(
        tables=lambda node: _tables(node, equipment.certificate, ports),
        secret=SECRET,
        workers=0,
    )
    nodes = Mesh(folder, plan).nodes
    nodes[0].start_by(
        *("valgrind", "--quiet", "--tool=callgrind", "--vgdb=no", "--instr-atstart=no"),
        *("--smc-check=none", "--separate-recs=1", "--dump-line=no"),  # These save time.
        f"--callgrind-out-file={nodes[0].folder}/callgrind",
    )
    with closing(Lockstep(folder, equipment.library, seed=seed)) as lockstep:
        for port in ports:
            argv = [str(word) for word in (equipment.origin, port, PAGE_BYTES, 0)]
            lockstep.start(Backend("backend", argv, folder, port))
        for node in reversed(nodes):  # The others write missing bytecode faster.
            node.cwd = folder
            node.set_environment(
                PYTHONPATH=str(folder),
                PYTHONDONTWRITEBYTECODE="",
                MESHLB_NATIVE="1",
            )
            lockstep.start(node)
        lockstep.run(SETTLE_S)
        _check_members(lockstep, nodes)
        yield Cluster(lockstep, nodes)


def _tables(node: Node, files: Files, ports: list[int]) -> str:
    ingress = deployed.as_meshlb(deployed.INGRESS).keywords["listener"]
    text = TABLES.format(port=node.port, files=files, ingress=ingress, keyed_path=KEYED_PATH)
    for pool, rule in (("app", COOKIE), ("keyed", HEADER)):
        text += f"[pool.{pool}]\nsticky = [{rule}]\n"
        for number, port in enumerate(ports, 1):
            text += f'[[pool.{pool}.backend]]\nname = "s{number}"\naddress = "127.0.0.1:{port}"\n'
    return text


def _check_members(lockstep: Lockstep, nodes: list[Node]) -> None:
    with closing(Connection(lockstep, nodes[-1].admin_port)) as admin:
        members = admin.get("/v1/members", host="127.0.0.1")
    assert members.count('"alive"') == len(nodes), f"expected all members alive, got {members}"
