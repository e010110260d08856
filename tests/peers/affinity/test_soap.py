"""Real SOAP clients come back to the service that has their session, through any node."""

import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.fakes.soap import CLIENT_ID, GROUP_ID, element
from tests.peers.affinity.soap_client import SoapClient
from tests.peers.conftest import StartMesh
from tests.peers.harness.backends import require

CLIENTS = 8
CALLS = 6
BY_SERVICE = f'{{ by = "soap", name = "{GROUP_ID}" }}'
BY_CLIENT = f'{{ by = "soap", name = "{CLIENT_ID}" }}'


def test_a_client_comes_back_to_the_service_that_began_its_session(start_mesh: StartMesh) -> None:
    mesh = start_mesh(soap=2, sticky=[BY_SERVICE], size=2)
    callers = [SoapClient(mesh.ports) for _ in range(CLIENTS)]
    first = [caller.count() for caller in callers]
    assert {backend for backend, _ in first} == {"s1", "s2"}
    for call in range(2, CALLS):
        assert [caller.count() for caller in callers] == [(backend, call) for backend, _ in first]


def test_a_client_comes_back_by_the_name_that_it_gives_itself(start_mesh: StartMesh) -> None:
    mesh = start_mesh(soap=2, sticky=[BY_CLIENT], size=2)
    callers = {element(CLIENT_ID, f"client-{n}"): SoapClient(mesh.ports) for n in range(CLIENTS)}
    first = [caller.count(name) for name, caller in callers.items()]
    assert {backend for backend, _ in first} == {"s1", "s2"}
    for call in range(2, CALLS):
        answers = [caller.count(name) for name, caller in callers.items()]
        assert answers == [(backend, call) for backend, _ in first]


PROGRAMS = Path(__file__).parents[1] / "soap_clients"
JAX_WS = Path("/usr/share/java/jaxws-rt.jar")


def assert_program_stays_in_session(start_mesh: StartMesh, *command: Any, calls: int) -> None:
    mesh = start_mesh(soap=2, sticky=[BY_SERVICE], size=2)
    caller = SoapClient(mesh.ports)
    backend, _ = caller.count()
    arguments = [caller.addressing.given[0].text, *(f"http://127.0.0.1:{p}/" for p in mesh.ports)]
    ran = subprocess.run([*command, *arguments], capture_output=True, text=True, timeout=120)
    assert ran.stdout.split() == [f"{backend}{2 + call}" for call in range(calls)], ran.stderr


def test_java_stays_in_its_session_with_attachments_chunks_and_utf_16(
    start_mesh: StartMesh,
) -> None:
    require("java", "javac")
    if not JAX_WS.exists():
        pytest.skip("libjaxws-java is not installed")
    java = ("java", "-XX:TieredStopAtLevel=1", "--class-path", JAX_WS)
    assert_program_stays_in_session(start_mesh, *java, PROGRAMS / "Calls.java", calls=8)


def test_php_stays_in_its_session_with_compressed_calls(start_mesh: StartMesh) -> None:
    require("php")
    if "soap" not in subprocess.check_output(["php", "-m"], text=True).split():
        pytest.skip("php-soap is not installed")
    assert_program_stays_in_session(start_mesh, "php", PROGRAMS / "calls.php", calls=4)
