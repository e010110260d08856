"""The machine's policy on ciphers, and FIPS mode. OpenSSL reads its policy once in a process."""

import json
import os
import shutil
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from meshlb.core.protocols.tls.certificate_choice import ClientOffer
from tests.fakes.certificates import Authority

POLICY = "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\n"

CONTEXTS = """
import json, ssl, sys, time
from pathlib import Path

from meshlb.cli import client
from meshlb.config import load
from meshlb.config.certificates.loading import trusting
from meshlb.net.requests_trust import PolicyAdapter, TrustingAdapter
from meshlb.net.tls.between_nodes import MutualTls
from meshlb.net.tls.to_backends import UpstreamTls
from meshlb.net.tls.to_clients import ServerTls

settings = load(Path(sys.argv[1]))
tls = settings.listeners[0].tls
contexts = [
    ServerTls(tls, listener="web", protocols=(), secrets=[b"s"], now=time.time)._default_context,
    UpstreamTls(settings.pools["app"].tls, pool="app").context,
    trusting(None),
    PolicyAdapter().poolmanager.connection_pool_kw["ssl_context"],
    TrustingAdapter(None).proxy_manager_for("https://localhost").proxy_config.ssl_context,
    client.ClientTls().context(),
]
nodes = MutualTls.load(cert=tls.cert, key=tls.key, ca=tls.cert, verify_names=False)
assert min(nodes.client.security_level, nodes.server.security_level) >= 2
assert not contexts[1].options & ssl.OP_IGNORE_UNEXPECTED_EOF
older = lambda it: [each["name"] for each in it.get_ciphers() if each["protocol"] != "TLSv1.3"]
print(json.dumps([(it.minimum_version, it.security_level, older(it)) for it in contexts]))
"""


@pytest.fixture
def config(tmp_path: Path) -> Path:
    files = Authority(tmp_path).sign("localhost")
    (path := tmp_path / "node.toml").write_text(f"""
[[listener]]
name = "web"
bind = "127.0.0.1:8443"
pool = "app"
tls = {{ cert = "{files.cert}", key = "{files.key}" }}
[pool.app]
tls = {{ verify = false }}
backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
""")
    return path


def python(folder: Path, policy: str, *words: str | Path) -> subprocess.CompletedProcess[str]:
    (folder / "openssl.cnf").write_text(policy)
    env = os.environ | {"OPENSSL_CONF": str(folder / "openssl.cnf")}
    return subprocess.run(
        [sys.executable, *words], env=env, capture_output=True, text=True, check=False
    )


def contexts(config: Path, lines: str) -> list[tuple[int, int, list[str]]]:
    """Return the lowest version, the security level and the ciphers of each kind of context."""
    done = python(config.parent, POLICY + lines, "-c", CONTEXTS, config)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_forbidden_ciphers_are_left_out_even_if_python_ignores_the_policy(config: Path) -> None:
    for version, _, ciphers in contexts(config, "CipherString = ECDHE+AES256+AESGCM"):
        assert version == ssl.TLSVersion.TLSv1_2
        assert {*ciphers} == {f"ECDHE-{key}-AES256-GCM-SHA384" for key in ("RSA", "ECDSA")}


@pytest.mark.parametrize("line", ["MinProtocol = TLSv1.3", "CipherString = eNULL"])
def test_a_policy_can_leave_only_tls_1_3(config: Path, line: str) -> None:
    assert {each[0] for each in contexts(config, line)} == {ssl.TLSVersion.TLSv1_3}


def test_no_policy_makes_a_truncated_response_of_a_backend_look_complete(config: Path) -> None:
    assert contexts(config, "Options = IgnoreUnexpectedEOF")


def test_the_loss_of_tls_1_2_is_a_warning(config: Path) -> None:
    done = python(config.parent, POLICY + "MinProtocol = TLSv1.3", "-m", "meshlb", "check", config)
    assert done.returncode == 0
    assert "leaves listeners only TLS 1.3" in done.stderr


def test_a_key_whose_ciphers_are_forbidden_is_not_chosen() -> None:
    offer = ClientOffer(bytes.fromhex("c02cc030"), b"", bytes.fromhex("000404030401"), b"")
    assert min("rsa", "secp256r1", key=offer.rank) == "secp256r1"
    assert (
        min("secp256r1", "rsa", key=offer._replace(allowed_ciphers=frozenset({0xC030})).rank)
        == "rsa"
    )


def test_a_lax_policy_lowers_only_the_security_level_with_a_warning(config: Path) -> None:
    found = contexts(config, "MinProtocol = TLSv1\nCipherString = ALL:eNULL:@SECLEVEL=0")
    assert [level for _, level, _ in found] == [0] * 6
    policy = POLICY + "CipherString = DEFAULT:@SECLEVEL=1"
    done = python(config.parent, policy, "-m", "meshlb", "check", config)
    assert (done.returncode, "security level to 1" in done.stderr) == (0, True)
    for version, _, ciphers in found:
        assert version == ssl.TLSVersion.TLSv1_2
        assert not [name for name in ciphers if "NULL" in name or "ADH" in name]
    assert all(it.startswith("ECDHE") and ("GCM" in it or "POLY" in it) for it in found[0][2])


def test_clients_offer_older_ciphers_in_the_order_of_the_policy(config: Path) -> None:
    ciphers = ["AES128-GCM-SHA256", "ECDHE-RSA-AES128-GCM-SHA256", "ECDHE-RSA-AES128-SHA"]
    listener, *clients = contexts(config, f"CipherString = {':'.join(ciphers)}")
    assert listener[2] == ["ECDHE-RSA-AES128-GCM-SHA256"]
    assert [offered for _, _, offered in clients] == [ciphers] * 5


def test_an_empty_policy_allows_older_ciphers_but_no_weak_keys(config: Path) -> None:
    listener, *clients = contexts(config, "MinProtocol = TLSv1.2")
    assert listener[1] == 2
    for _, level, ciphers in clients:
        assert level == 2
        assert {"AES128-GCM-SHA256", "ECDHE-RSA-AES128-SHA", "DHE-RSA-AES256-SHA"} <= {*ciphers}


OLD_DEVICE = """
import ssl, sys
from pathlib import Path
from meshlb.config.schema import PoolTlsSettings
from meshlb.net.tls.resumption_trial import connect
from meshlb.net.tls.to_backends import UpstreamTls

device = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
device.maximum_version = ssl.TLSVersion.TLSv1_2
device.set_ciphers("ECDHE-RSA-AES128-SHA:@SECLEVEL=0")
device.set_server_sigalgs("RSA+SHA1")
device.load_cert_chain(sys.argv[1])
client = UpstreamTls(PoolTlsSettings.model_construct(ca=Path(sys.argv[1])), pool="app").context
client.check_hostname = False
print(connect(client, device).server_sigalg())
"""


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
def test_the_manuals_policy_admits_a_device_with_a_short_key_and_sha_1(tmp_path: Path) -> None:
    pem = tmp_path / "device.pem"
    request = "openssl req -x509 -nodes -sha1 -newkey rsa:1024 -subj /CN=device"
    subprocess.run([*request.split(), "-keyout", pem, "-out", pem], capture_output=True, check=True)
    done = python(tmp_path, POLICY + "CipherString = DEFAULT:@SECLEVEL=0", "-c", OLD_DEVICE, pem)
    assert done.stdout == "rsa_pkcs1_sha1\n", done.stderr
    done = python(tmp_path, POLICY + "CipherString = DEFAULT", "-c", OLD_DEVICE, pem)
    assert "ssl.SSLError" in done.stderr


def test_a_policy_that_leaves_nothing_is_an_error_of_the_configuration(config: Path) -> None:
    policy = POLICY + "MaxProtocol = TLSv1.2\nCipherString = AES256-SHA"
    done = python(config.parent, policy, "-m", "meshlb", "check", config)
    assert done.returncode == 2
    assert "this machine's policy allows none" in done.stderr


def test_a_python_that_refuses_blake2_in_fips_mode_gets_one_line(config: Path) -> None:
    as_red_hat = "import hashlib; hashlib.blake2b = lambda data=b'': None"
    program = f"{as_red_hat}; from meshlb.__main__ import main; main()"
    done = python(config.parent, "", "-c", program, "check", config)
    assert (done.returncode, len(done.stderr.splitlines())) == (1, 1), done.stderr
    assert "FIPS mode" in done.stderr


def test_a_policy_of_fips_mode_is_ignored_with_a_warning(config: Path) -> None:
    policy = "openssl_conf = a\n[a]\nalg_section = b\n[b]\ndefault_properties = fips=yes"
    done = python(config.parent, policy, "-m", "meshlb", "check", config)
    assert done.returncode == 0, done.stderr
    assert "not FIPS compliant; it ignores all of openssl.cnf" in done.stderr
    assert "FIPS" not in python(config.parent, "", "-m", "meshlb", "check", config).stderr


OPERATORS_COMMANDS = """
from meshlb.fips_mode import ignore_unusable_policy

ignore_unusable_policy()

import sys, time, trio
from meshlb.cli.drill.fault import ShellCommand
from meshlb.node.acme.dns_records import _run_command

note = f'echo "$OPENSSL_CONF" >> {sys.argv[1]}'
trio.run(_run_command, ["/bin/sh", "-c", note])
fault = ShellCommand("fault", note)
fault.release()
while fault.exit_status is None:
    time.sleep(0.01)
"""


def test_the_operators_commands_follow_a_policy_that_meshlb_ignores(tmp_path: Path) -> None:
    policy = "openssl_conf = a\n[a]\nalg_section = b\n[b]\ndefault_properties = fips=yes"
    done = python(tmp_path, policy, "-c", OPERATORS_COMMANDS, tmp_path / "seen")
    assert done.returncode == 0, done.stderr
    files = (tmp_path / "seen").read_text().split()
    assert [Path(file).read_text().strip() for file in files] == [policy] * 2
