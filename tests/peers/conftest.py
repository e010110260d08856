"""Fixtures for tests with real processes: everything that a test starts ends with it."""

import tempfile
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import REPOSITORY, Child, end_successors
from tests.peers.harness.empty_machines import EmptyMachine
from tests.peers.harness.kubernetes import Cluster
from tests.peers.harness.loaded import Loader
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.network import Network
from tests.peers.harness.ports import free_port

LOG_SHOWN_CHARACTERS = 4000

KINDS = {"echo", "mirror", "nginx", "plain", "rooms", "rpc", "soap"}
"""Of backends: nginx, and those of `tests.peers.backends`."""

StartMesh = Callable[..., Mesh]
StartNode = Callable[..., Node]
StartBackends = Callable[[str, int], list[Backend]]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show the end of every child's log beside a failure."""
    report = yield
    if report.failed:
        for child in Child.started:
            report.sections.append((f"log of {child.name}", child.output()[-LOG_SHOWN_CHARACTERS:]))
    return report


@pytest.fixture(autouse=True, scope="session")
def _loaders() -> Iterator[None]:
    """Load the program once for all nodes of this process, and a second time for neighbours."""
    Child.loaders = [Loader(REPOSITORY) for _ in range(2)]
    yield
    for loader in (*Child.loaders, *Child.special_loaders.values()):
        loader.close()


@pytest.fixture(autouse=True)
def _children(tmp_path: Path) -> Iterator[None]:
    """Kill, by pid, every child that the test has started, and what has taken its place."""
    Child.started.clear()
    yield
    for child in Child.started:
        if not child.is_shared:
            child.kill()
    end_successors(tmp_path)


@pytest.fixture
def start_backends(tmp_path: Path) -> StartBackends:
    """`start_backends(kind, count)`: that many of one of `KINDS`, named s1, s2, …"""

    def start(kind: str, count: int) -> list[Backend]:
        names = [f"s{number}" for number in range(1, count + 1)]
        if kind == "nginx":
            started = [backends.nginx(name, tmp_path) for name in names]
        else:
            started = [backends.python_backend(kind, name, tmp_path) for name in names]
        backends.start(started)
        return started

    return start


@pytest.fixture
def start_mesh(tmp_path: Path, start_backends: StartBackends) -> StartMesh:
    """`start_mesh(nginx=2, size=3, …)`: a ready mesh of three nodes before two of nginx.

    Other backends are named as in `KINDS`; other keywords are those of `Plan`.
    """

    def start(*, size: int = 3, **options: Any) -> Mesh:
        for kind in KINDS & options.keys():
            options["backends"] = start_backends(kind, options.pop(kind))
        mesh = Mesh(tmp_path, replace(Plan(**options), secret=new_secret()), size=size)
        mesh.start()
        return mesh

    return start


@pytest.fixture
def start_node(start_mesh: StartMesh) -> StartNode:
    """As `start_mesh`, for a node that stands alone."""
    return lambda **options: start_mesh(size=1, **options).nodes[0]


@pytest.fixture
def start_values(start_mesh: StartMesh) -> StartMesh:
    """As `start_mesh`, for nodes that have Redis clients alone; all of them have a vote."""

    def start(**options: Any) -> Mesh:
        mesh = start_mesh(tables=lambda _: "", redis_port=free_port(), **options)
        mesh.wait_for_votes()
        return mesh

    return start


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One Kubernetes for all tests of a module, because it takes seconds to start."""
    with Cluster(tmp_path_factory.mktemp("kubernetes")) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """The module's Kubernetes; a failure shows the logs of its processes."""
    shared_cluster.show_logs_on_failure()
    return shared_cluster


@pytest.fixture
def shared() -> Iterator[Path]:
    """A folder that other users may enter."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[EmptyMachine]]:
    """Three machines on one network, on which meshlb is not set up yet."""
    with Network() as network, ExitStack() as stack:
        made = [EmptyMachine(network.host(), tmp_path / f"lb-{number}") for number in (1, 2, 3)]
        for machine in made:
            stack.callback(machine.node.kill)
        yield made
