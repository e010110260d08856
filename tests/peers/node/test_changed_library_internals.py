"""Real nodes on a Python, a trio and a google-re2 whose private names have all been changed."""

import http.client
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
import re2
import trio
from cryptography import x509

from tests.fakes.certificates import Authority
from tests.peers.harness import backends
from tests.peers.harness.backends import NGINX_WITH_TLS
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.mesh import Mesh, Plan, alive, new_secret
from tests.peers.harness.ports import free_port

RENAME_IN_C = """
import _ssl, ctypes, gc
(attributes,) = gc.get_referents(vars(_ssl._SSLContext))
attributes["_wrap_socket_renamed"] = attributes.pop("_wrap_socket")
ctypes.pythonapi.PyType_Modified(ctypes.py_object(_ssl._SSLContext))
del _ssl._SSLSocket
"""


def rename(source: str | Path, target: Path, names: str) -> None:
    target.write_text(re.sub(rf"\b({names})\b", r"\1_renamed", Path(source).read_text()))


@pytest.fixture(scope="module")
def libraries(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A folder for PYTHONPATH, with copies that work but lack the names."""
    folder = tmp_path_factory.mktemp("libraries")
    (folder / "sitecustomize.py").write_text(RENAME_IN_C)
    rename(ssl.__file__, folder / "ssl.py", "_wrap_socket|_sslobj")
    shutil.copytree(trio.__path__[0], folder / "trio", ignore=shutil.ignore_patterns("_tests"))
    polling = folder / "trio" / "_core" / "_io_epoll.py"
    rename(polling, polling, "_epoll")
    shutil.copytree(re2.__path__[0], folder / "moved_re2")
    (folder / "re2").mkdir()
    (folder / "re2" / "__init__.py").write_text("from moved_re2 import *")
    return str(folder)


def test_a_node_serves_tls_on_all_sides_and_reports_each_fallback(
    libraries: str, tmp_path: Path
) -> None:
    authority, port = Authority(tmp_path), free_port()
    other, own = (authority.sign(name, names=(name,)) for name in ("other.example", "localhost"))
    server = NGINX_WITH_TLS.format(port=port, cert=own.cert, key=own.key)
    backend = backends.nginx_with(server, "n1", tmp_path, port)
    backends.start([backend])
    pairs = ", ".join(f'{{ cert = "{each.cert}", key = "{each.key}" }}' for each in (other, own))
    plan = Plan(
        backends=[backend],
        authority=authority,
        secret=new_secret(),
        listener=f'tls = {{ certificates = [{pairs}], client_ca = "{authority.ca}" }}\n'
        "routes = [{ path_regex = '^/old/(.+)', redirect = '/new/{1}' }]",
        pool=f'tls = {{ ca = "{authority.ca}", server_name = "localhost" }}',
    )
    mesh = Mesh(tmp_path, plan, size=2)
    node, usual = mesh.nodes
    node.set_environment(PYTHONPATH=libraries)
    mesh.start()
    wait_until(lambda: node.backend_states() == {"n1": "up"}, "nginx is up")
    trust = ssl.create_default_context(cafile=authority.ca)

    def get(path: str) -> str:
        client = http.client.HTTPConnection("localhost")
        raw = socket.create_connection(node.door, timeout=60)
        with trust.wrap_socket(raw, server_hostname="localhost") as client.sock:
            client.request("GET", path)
            response = client.getresponse()
            body = response.read().decode()
            return response.getheader("location", body)

    with pytest.raises((ssl.SSLError, ConnectionError)):
        get("/")
    trust.load_cert_chain(other.cert, other.key)
    assert get("/") == "TLSv1.3 localhost https\n"
    assert get("/old/page").endswith("/new/page")
    assert len(alive(usual)) == 2
    found = [each for each in node.status()["findings"] if each["kind"] == "fallback"]
    assert [each["nodes"] for each in found] == [[node.name]] * 3
    for name in ("_wrap_socket", "_sslobj", "_SSLSocket", "re2._re2", "epoll"):
        assert name in str(found)
    assert "Traceback" not in node.output()


LOAD_LISTS = """
import pathlib, sys
from meshlb.config.schema.tls import ClientCheckSettings
from meshlb.net.tls.client_checks import ClientCertPolicy
paths = map(pathlib.Path, sys.argv[1:])
for ca, crl in zip(paths, paths):
    try:
        ClientCertPolicy(ClientCheckSettings.model_construct(client_ca=ca, client_crl=crl))
        print("accepted", file=sys.stderr)
    except ValueError as error:
        print(error, file=sys.stderr)
"""


def test_lists_in_which_a_revocation_could_be_overlooked_are_refused(
    libraries: str, tmp_path: Path
) -> None:
    root = Authority(tmp_path)
    issuer = Authority(tmp_path, "issuer", issuer=root)
    cases = [
        (root, root.revoking() + issuer.revoking(), "accepted"),
        (issuer, issuer.revoking(), "needs the root"),
        (root, root.revoking(issuer) + root.revoking(), "only one list"),
        (root, root.revoking(critical=x509.DeltaCRLIndicator(1)), "only one list"),
    ]
    command = [sys.executable, "-c", LOAD_LISTS]
    for number, (trusted, lists, _) in enumerate(cases):
        (path := tmp_path / f"{number}.crl").write_bytes(lists)
        command += [str(trusted.ca), str(path)]
    environment = {**os.environ, "PYTHONPATH": libraries}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    for line, (_, _, expected) in zip(done.stderr.splitlines(), cases, strict=True):
        assert expected in line


def test_expressions_match_and_are_refused_as_with_the_private_binding(libraries: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "tests/unit/core/test_expressions.py"],
        cwd=REPOSITORY,
        env={**os.environ, "PYTHONPATH": libraries},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
