"""N nodes of meshlb as real processes on loopback, and what a test asks and does to them."""

import base64
import json
import os
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families
from redis import Redis

from tests.fakes.certificates import Authority
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.http import Door
from tests.peers.harness.place import LOOPBACK, Place
from tests.peers.harness.ports import free_port
from tests.peers.harness.writers import ANSWER_S_MAX, redis_client

ADMIN_TIMEOUT_S = 60.0
START_PATIENCE_S = 180.0
"""What a start may take where all cores are busy with something else."""

WORKERS = int(os.environ.get("MESHLB_TEST_WORKERS", "0"))
"""How many processes serve the clients of a node where a test does not care."""

PINS_MAX = 1_000
"""The most pins that the admin API lists at once."""

DUTIES_GIVEN_UP = "node gave up duties"
"""The log event at every node when a member finds itself less fit than another."""

COOKIE = '{ by = "cookie", name = "MESHLB" }'
HEADER = '{ by = "header", name = "X-Session" }'


def new_secret() -> str:
    """A cluster secret as the configuration has it."""
    return base64.b64encode(os.urandom(32)).decode()


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What the configurations of a mesh's nodes have in common."""

    backends: Sequence[Backend] = ()
    tables: Callable[[Node], str] | None = None
    """The listeners and pools of a node, in place of those that most fields here are for."""
    sticky: Sequence[str] = (HEADER, COOKIE)
    balance: str = "round-robin"
    """Empty for the default."""
    profile: str = "lan"
    mode: str = ""
    """Empty for the default."""
    on_unusable_store: str = ""
    cluster: str = "test"
    in_cluster: str = ""
    """More lines of `[cluster]`."""
    secret: str = ""
    shutdown_timeout: str = "5s"
    workers: int = WORKERS
    max_head: str = "32KiB"
    timeouts: str = '{ head = "10m", idle = "3600s", tunnel_idle = "10m" }'
    """Longer than `PATIENCE_S`, so that none of them ends a test's wait for a close."""
    response_timeout: str = "60s"
    protocol: str = "http"
    listener: str = ""
    """More lines of the listener."""
    pool: str = ""
    """More lines of the pool."""
    health: str = ""
    """More lines of its health checks."""
    pubsub_port: int | None = None
    """Publish and subscribe, at an address of its own for each node: 127.0.0.1, 127.0.0.2, …"""
    redis_port: int | None = None
    """The same with values that clients store."""
    redis: str = ""
    """More lines of that table."""
    authority: Authority | None = None
    """Signs a certificate for each node; None: streams are not over TLS."""
    addresses: Sequence[str] = ()
    """Floating ones, with their networks."""
    own: Mapping[str, str] = field(default_factory=dict)
    """More lines of a node or a backend, by its name."""
    witness: str = ""
    """The name of a node that votes alone."""


class Node(Child):
    """One node: its ports, and its admin API."""

    def __init__(self, name: str, folder: Path, *, place: Place = LOOPBACK) -> None:
        self.folder = folder
        self.config = folder / "node.toml"
        argv = [PYTHON, "-m", "meshlb", "run", str(self.config)]
        super().__init__(name, argv, folder / "log", place=place)
        self.port, self.cluster_port, self.admin_port = free_port(), free_port(), free_port()

    def run_by(self, python: str) -> None:
        """Have another interpreter run the node from its next start on."""
        self._argv[self._argv.index(PYTHON)] = python

    def run_as(self, module: str) -> None:
        """Run `module` in place of `meshlb` from the next start on."""
        self._argv[self._argv.index("meshlb")] = module

    def start_and_wait(self) -> None:
        """Start the node, and wait until it is ready."""
        self.start()
        wait_until(lambda: self.is_ready, f"{self.name} is ready")

    @property
    def door(self) -> Door:
        """Where clients reach the node."""
        return self.place.address, self.port

    @property
    def cluster_address(self) -> str:
        """Where the other nodes reach it."""
        return f"{self.place.address}:{self.cluster_port}"

    def write_config(self, plan: Plan, join: Sequence[Node]) -> None:
        """Write the configuration file; `join` are the seeds."""
        seeds = ", ".join(f'"{node.cluster_address}"' for node in join if node is not self)
        tls = ""
        if plan.authority is not None:
            files, ca = plan.authority.sign(self.name), plan.authority.ca
            tls = f'tls = {{ cert = "{files.cert}", key = "{files.key}", ca = "{ca}" }}'
        unusable = plan.on_unusable_store and f'on_unusable_store = "{plan.on_unusable_store}"'
        addresses = f"addresses = {json.dumps([*plan.addresses])}" if plan.addresses else ""
        mode = plan.mode and f'mode = "{plan.mode}"'
        is_witness = self.name == plan.witness
        self.folder.mkdir(parents=True, exist_ok=True)
        self.config.touch(mode=0o600)  # It holds the secret.
        self.config.write_text(f"""
[node]
name = "{self.name}"
data_dir = "{self.folder / "state"}"
shutdown_timeout = "{plan.shutdown_timeout}"
workers = {plan.workers}
{plan.own.get(self.name, "")}
{unusable}

[cluster]
name = "{plan.cluster}"
bind = "{self.cluster_address}"
join = [{seeds}]
secrets = ["{plan.secret}"]
profile = "{plan.profile}"
{mode}
{plan.in_cluster}
{"witness = true" if is_witness else addresses}
{tls}

{"" if is_witness else self._redis(plan)}

[admin]
bind = "127.0.0.1:{self.admin_port}"

{"" if is_witness else plan.tables(self) if plan.tables else self._tables(plan)}
""")

    def _tables(self, plan: Plan) -> str:
        """One listener and its pool."""
        backends = "\n".join(
            "[[pool.app.backend]]\n"
            f'name = "{backend.name}"\naddress = "{backend.place.address}:{backend.port}"\n'
            + plan.own.get(backend.name, "")
            for backend in plan.backends
        )
        return f"""
[[listener]]
name = "web"
bind = "{self.place.address}:{self.port}"
protocol = "{plan.protocol}"
pool = "app"
{plan.listener}
timeouts = {plan.timeouts}
{f'max_head = "{plan.max_head}"' if plan.protocol in ("http", "forward") else ""}

[pool.app]
{f'balance = "{plan.balance}"' if plan.balance else ""}
connect_timeout = "5s"
response_timeout = "{plan.response_timeout}"
{plan.pool}
sticky = [{", ".join(plan.sticky)}]

[pool.app.health]
interval = "1s"
timeout = "3s"
rise = 1
fall = 2
{plan.health}

{backends}
"""

    @property
    def redis_host(self) -> str:
        """Where Redis clients reach the node."""
        return f"127.0.0.{self.name.removeprefix('lb-')}"

    def _redis(self, plan: Plan) -> str:
        if plan.redis_port is not None:
            return f'[redis]\nbind = "{self.redis_host}:{plan.redis_port}"\n{plan.redis}'
        if plan.pubsub_port is not None:
            return f'[redis]\nbind = "{self.redis_host}:{plan.pubsub_port}"\nsessions = false'
        return ""

    def ask(
        self,
        path: str,
        *,
        method: str = "GET",
        body: object = None,
        timeout_s: float = ADMIN_TIMEOUT_S,
    ) -> tuple[int, Any]:
        """Ask the admin API; returns the status and the JSON, or the text where it is none."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.admin_port}{path}",
            method=method,
            data=None if body is None else json.dumps(body).encode(),
            headers={"Content-Type": "application/json"},
        )
        try:
            with (
                self.place.entered(),
                urllib.request.urlopen(request, timeout=timeout_s) as response,
            ):
                return response.status, _parsed(response.read())
        except urllib.error.HTTPError as error:
            with error:
                return error.code, _parsed(error.read())

    @property
    def is_ready(self) -> bool:
        assert self.is_running, f"{self.name} ended: {self.output()[-2000:]}"
        try:
            return self.ask("/readyz")[0] == 200
        except OSError:
            return False

    def members(self) -> dict[str, str]:
        """The state of each member by its name, as this node sees it."""
        status, answer = self.ask("/v1/members")
        assert status == 200, answer
        return {member["name"]: member["state"] for member in answer["members"]}

    def backend_states(self) -> dict[str, str]:
        """The state of each backend by its name, as this node sees it."""
        status, answer = self.ask("/v1/pools")
        assert status == 200, answer
        (pool,) = answer["pools"]
        return {backend["name"]: backend["state"] for backend in pool["backends"]}

    def pins(self) -> dict[str, tuple[str, int, str]]:
        """Backend, epoch and rank of each live pin by its key, as this node's table has them."""
        status, answer = self.ask(f"/v1/pins?pool=app&limit={PINS_MAX}")
        assert status == 200, answer
        assert len(answer["pins"]) < PINS_MAX
        return {pin["key"]: (pin["backend"], pin["epoch"], pin["rank"]) for pin in answer["pins"]}

    def heals(self) -> list[dict[str, Any]]:
        """The heals that this node has seen, the oldest first."""
        status, answer = self.ask("/v1/heals")
        assert status == 200, answer
        return list(answer["heals"])

    def status(self) -> dict[str, Any]:
        """The node at a glance."""
        status, answer = self.ask("/v1/status")
        assert status == 200, answer
        return dict(answer)

    def metric(self, name: str, **labels: str) -> float:
        """The sum of a metric's samples that carry these labels; 0 where there are none."""
        lines = self.ask("/metrics")[1].splitlines(keepends=True)
        families = text_string_to_metric_families(
            "".join(line for line in lines if line.startswith(name))
        )
        return sum(
            sample.value
            for family in families
            for sample in family.samples
            if sample.name == name and labels.items() <= sample.labels.items()
        )


def _parsed(body: bytes) -> Any:
    try:
        return json.loads(body)
    except ValueError:
        return body.decode()


class Mesh:
    """Several nodes of one cluster, each with all others as seeds."""

    def __init__(
        self, folder: Path, plan: Plan, *, size: int = 3, places: Sequence[Place] = ()
    ) -> None:
        self.plan = plan
        self.nodes = [
            Node(f"lb-{number}", folder / f"lb-{number}", place=place)
            for number, place in enumerate(places or [LOOPBACK] * size, start=1)
        ]
        for node in self.nodes:
            node.write_config(plan, self.nodes)

    @property
    def ports(self) -> list[int]:
        """The listeners' ports of the nodes that run."""
        return [node.port for node in self.nodes if node.is_running]

    @property
    def doors(self) -> list[Door]:
        """Where clients reach the nodes that run."""
        return [node.door for node in self.nodes if node.is_running]

    def redis(self, node: Node, *, answer_s_max: float = ANSWER_S_MAX) -> Redis:
        """A client of the values that clients store at a node."""
        return redis_client(node.redis_host, self.plan.redis_port or 0, answer_s_max=answer_s_max)

    def start(self) -> None:
        """Start all nodes and wait until each is ready and sees all others."""
        self.start_again(self.nodes)

    def start_voting(self) -> None:
        """Start all nodes, and also wait until they have their votes."""
        self.start()
        self.wait_for_votes()

    def start_again(self, nodes: Sequence[Node]) -> None:
        """Start some that were killed, and wait as `start` does."""
        for node in nodes:
            node.start()
        self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until every running node is ready and they all see each other alive."""
        running = [node for node in self.nodes if node.is_running]
        for node in running:
            wait_until(
                lambda node=node: node.is_ready, f"{node.name} is ready", timeout_s=START_PATIENCE_S
            )
        names = {node.name for node in running}
        for node in running:
            wait_until(
                lambda node=node: alive(node) == names,
                f"{node.name} sees {names}",
                timeout_s=START_PATIENCE_S,
            )

    def wait_for_votes(self) -> None:
        """Wait until every node has a vote on values, and all that were written."""
        names = sorted(node.name for node in self.nodes)
        for node in self.nodes:
            if node.name == self.plan.witness:
                continue  # Its status says nothing about values.
            wait_until(
                lambda node=node: (
                    sorted(node.status()["values"]["voters"]) == names
                    and node.status()["values"]["in_sync"]
                ),
                f"{node.name} knows that all have a vote",
            )


def replace_in_file(node: Node, *changes: tuple[str, str]) -> None:
    """Change the text of its configuration file."""
    text = node.config.read_text()
    for old, new in changes:
        assert old in text
        text = text.replace(old, new)
    node.config.write_text(text)


def alive(node: Node) -> set[str]:
    """The names of the members that this node sees alive."""
    return {name for name, state in node.members().items() if state == "alive"}


def duties_given_up(nodes: Sequence[Child]) -> int:
    """Count how often these nodes have given up duties, by their logs, which outlast restarts."""
    return sum(
        json.loads(line)["member"] == node.name
        for node in nodes
        for line in node.output().splitlines()
        if f'"event": "{DUTIES_GIVEN_UP}"' in line
    )
