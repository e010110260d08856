"""Certificates and keys as people have them: they work, or the message has a command that helps."""

import re
import shutil
import ssl
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.config.certificates.formats import certificates_in, key_in
from meshlb.config.certificates.loading import Authorities, load_certificate, read_key, trusting
from meshlb.config.drafts import DraftPath, NewFile, drafts
from meshlb.config.stored_files import migrated_files
from meshlb.net.tls.made_certificates import self_signed
from meshlb.net.tls.resumption_trial import connect
from tests.fakes.certificates import Authority

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")

CHAIN = "cat shop.pem middle.pem"
AS_JSON = r"sed 's/$/\\n/' | tr -d '\n'"
PKCS12 = "openssl pkcs12 -export -in shop.pem -inkey shop.key -certfile middle.pem"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with root.pem, middle.pem, shop.pem and shop.key; a shell has to quote its name."""
    folder = tmp_path / "our certificates"
    folder.mkdir()
    Authority(folder, "middle", issuer=Authority(folder, "root")).sign("shop")
    return folder


def made(folder: Path, name: str, command: str) -> Path:
    """Return a new file with the output of a shell command."""
    done = subprocess.run(["sh", "-ec", command], cwd=folder, capture_output=True, check=True)
    (folder / name).write_bytes(done.stdout)
    return folder / name


def shake_hands(cert: Path, key: Path, ca: Path) -> None:
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), trusting(ca)
    client.check_hostname = False
    load_certificate(server, cert, key)
    connect(client, server)


@pytest.mark.parametrize(
    "change",
    [
        "tr -d '\\n'",
        "tr '\\n' ' '",
        "tr '\\n' '\\r'",
        "sed 's/$/\\r/'",
        "sed 's/^/    /'",
        "sed G",
        "sed 's/^-----BEGIN/\\xef\\xbb\\xbf&/'",
        "sed 's/^-----BEGIN/f\\xfcr den Shop\\n&/'",
    ],
)
def test_pem_works_in_any_layout_and_with_any_comment(folder: Path, change: str) -> None:
    shake_hands(
        made(folder, "cert", f"{CHAIN} | {change}"),
        made(folder, "key", f"cat shop.key | {change}"),
        made(folder, "ca", f"cat root.pem | {change}"),
    )


@pytest.mark.parametrize(
    ("cert", "key", "ca"),
    [
        ("cat root.pem middle.pem shop.pem", "cat shop.key", "cat root.pem"),
        ("cat middle.pem shop.key shop.pem shop.pem", "cat cert", "cat shop.key root.pem"),
        (CHAIN, "openssl pkey -in shop.key -outform DER", "openssl x509 -in root.pem -outform DER"),
        ("openssl x509 -in shop.pem -outform DER", "cat shop.key", "cat root.pem middle.pem"),
        (
            "openssl crl2pkcs7 -nocrl -certfile middle.pem -certfile shop.pem",
            "openssl ecparam -name prime256v1; openssl ec -in shop.key",
            "openssl crl2pkcs7 -nocrl -certfile root.pem -outform DER",
        ),
        (f"{PKCS12} -passout pass:", "cat cert", "openssl x509 -in root.pem -addtrust serverAuth"),
    ],
)
def test_other_orders_and_formats_work(folder: Path, cert: str, key: str, ca: str) -> None:
    shake_hands(made(folder, "cert", cert), made(folder, "key", key), made(folder, "ca", ca))


@pytest.mark.parametrize(
    "command",
    [
        f"cat shop.key shop.pem middle.pem | {change}"
        for change in ("iconv -t UTF-16", "iconv -t UTF-16BE", "base64", AS_JSON)
    ]
    + [f"{PKCS12} -passout pass: | base64", f"{PKCS12} -passout pass:"],
)
def test_a_stored_file_that_0_10_0_has_read_works_after_its_migration(
    folder: Path, command: str
) -> None:
    stored = made(folder, "site", command)
    files = {"node.toml": b'[[listener]]\ntls = { cert = "site" }', "site": stored.read_bytes()}
    stored.write_bytes(migrated_files(files, main="node.toml")["site"])
    shake_hands(stored, stored, folder / "root.pem")


@pytest.mark.parametrize(
    "locked",
    [
        "openssl pkey -in shop.key -aes256 -passout pass:sesame",
        "openssl ec -in shop.key -aes256 -passout pass:sesame",
        "openssl pkcs8 -topk8 -in shop.key -outform DER -passout pass:sesame",
        f"{PKCS12} -passout pass:sesame",
        f"{PKCS12} -passout pass:sesame -legacy",
    ],
)
def test_the_command_in_the_message_removes_a_password(folder: Path, locked: str) -> None:
    cert, key = made(folder, "cert", CHAIN), made(folder, "key", locked)
    with pytest.raises(ValueError, match=f"^{key}: expected .* without a pass") as caught:
        shake_hands(cert, key, folder / "root.pem")
    (command,) = re.findall("`(.*)`", str(caught.value))
    made(folder, "output", f"{command} -passin pass:sesame")
    shake_hands(cert, folder / "key-plain.pem", folder / "root.pem")


def test_the_command_for_a_pushed_file_is_for_the_folder_that_it_came_from(folder: Path) -> None:
    locked = made(folder, "key", f"{PKCS12} -passout pass:sesame").read_bytes()
    on_node = folder.parent / "site.pfx"
    with (
        drafts(on_node, {on_node: NewFile(locked)}),
        pytest.raises(ValueError, match=r"`openssl pkcs12 -in \./site\.pfx "),
    ):
        read_key(DraftPath(on_node))


@pytest.mark.parametrize(
    ("cert", "key", "message"),
    [
        (f"{CHAIN} | head -c -99", "cat shop.key", "cert: certificate 2 is cut short"),
        ("head -n 5 shop.pem; cat middle.pem", "cat shop.key", "cert: certificate 1 is cut short"),
        (f"{CHAIN} | sed 3d", "cat shop.key", "cert: certificate 1 is damaged"),
        (CHAIN, "head -n 2 shop.key", "key: the key is cut short"),
        (CHAIN, "cat shop.pem", "key: expected a private key, but found only certificates"),
        ("cat shop.key", "cat shop.key", "cert: .* a private key, which belongs in `key`"),
        ("openssl req -new -key shop.key -subj /CN=shop", "cat shop.key", "cert: .* signing req"),
        (CHAIN, "openssl pkey -in shop.key -pubout", "key: .* found only PUBLIC KEY"),
        ("printf '\\376\\355\\376\\355'", "cat shop.key", "cert: .* key store with `keytool`"),
        (f"{CHAIN} | base64", "cat shop.key", "cert: .* decode base64"),
        (f"{CHAIN} | iconv -t UTF-16", "cat shop.key", "cert: .* as UTF-8"),
        ("cat shop.pem; iconv -t UTF-16 middle.pem", "cat shop.key", "cert: has a NUL byte"),
        (f"{CHAIN} | {AS_JSON}", "cat shop.key", "cert: certificate 1 .* real line breaks"),
    ],
)
def test_a_file_that_cannot_work_is_named_with_the_cause(
    folder: Path, cert: str, key: str, message: str
) -> None:
    with pytest.raises(ValueError, match=f"^{folder}/{message}"):
        shake_hands(made(folder, "cert", cert), made(folder, "key", key), folder / "root.pem")


@pytest.mark.parametrize("comment", ["s/^/#/", "1s/^/# /", "s/^/; /"])
def test_a_ca_that_is_commented_out_is_not_trusted(folder: Path, comment: str) -> None:
    listed = Authorities(made(folder, "ca", f"sed '{comment}' middle.pem; cat root.pem"))
    assert listed.digests == Authorities(folder / "root.pem").digests


def test_a_ca_that_its_file_rejects_is_not_trusted(folder: Path) -> None:
    ca = made(folder, "ca", "openssl x509 -in root.pem -addreject serverAuth")
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(made(folder, "cert", CHAIN), folder / "shop.key", ca)


PAIR = self_signed(["shop.example"])


@given(
    st.sampled_from([PAIR.chain + PAIR.key, ssl.PEM_cert_to_DER_cert(PAIR.chain.decode())]),
    st.integers(0, 800),
    st.integers(0, 40),
    st.binary(max_size=4)
    | st.sampled_from([b"A", b"-----", b"-----BEGIN TRUSTED CERTIFICATE-----"]),
)
def test_any_damage_raises_nothing_but_a_value_error(
    content: bytes, at: int, removed: int, added: bytes
) -> None:
    damaged = content[:at] + added + content[at + removed :]
    with suppress(ValueError):
        certificates_in(Path("file"), damaged)
    with suppress(ValueError):
        key_in(Path("file"), damaged, validate=True)
