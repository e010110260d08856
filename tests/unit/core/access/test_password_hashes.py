"""Hashes as other programs write them; the constants are those programs' own output."""

import base64
import hashlib
import shutil
import subprocess

import bcrypt
import pytest

from meshlb.core.access.password_hashes import (
    BCRYPT_BYTES_MAX,
    PASSWORD_BYTES_MAX,
    SHA_ROUNDS_MAX,
    fault_of,
    match_in_steps,
    matches,
)
from tests.fakes.passwords import HASH_BY_TOOL, PASSWORD


@pytest.mark.parametrize("tool", HASH_BY_TOOL)
def test_the_hash_of_each_tool_takes_its_own_password_alone(tool: str) -> None:
    hashed = HASH_BY_TOOL[tool].encode()
    assert fault_of(hashed) == ""
    assert matches(hashed, PASSWORD)
    assert not matches(hashed, PASSWORD[:-1])
    assert not matches(hashed, b"")
    assert not matches(hashed, PASSWORD * PASSWORD_BYTES_MAX)


def test_a_sha_hash_may_state_its_rounds() -> None:
    """A vector of SHA-crypt's specification."""
    stated = b"$5$rounds=10000$saltstringsaltst$3xv.VbSHBb41AL9AvLeujZkZRBAwqFMz2.opqey6IcA"
    assert matches(stated, b"Hello world!")
    assert not matches(stated.replace(b"10000", b"10001"), b"Hello world!")


@pytest.mark.parametrize("kind", ["-apr1", "-1", "-5", "-6"])
def test_openssl_writes_the_same_for_passwords_of_all_lengths(kind: str) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl")
    passwords = ["é" * (length // 2) + "x" * (length % 2) for length in (1, 15, 16, 17, 33, 64, 65)]
    done = subprocess.run(
        ["openssl", "passwd", kind, "-salt", "./aZ", "-stdin"],
        input="\n".join(passwords).encode(),
        capture_output=True,
        check=True,
    )
    for password, hashed in zip(passwords, done.stdout.split(), strict=True):
        assert fault_of(hashed) == ""
        assert matches(hashed, password.encode())


@pytest.mark.parametrize(
    ("hashed", "fault"),
    [
        ("secret", "plain text"),
        ("rqXexS6ZhobKA", "DES"),
        ("$y$j9T$F5Jx5fExrKuPp53xLKQ..1$X3DX6M94c7o.9agCG9G317fhZg9SqC.5i5rd.RhAtQ7", "yescrypt"),
        ("{SHA}W8r/fyL/UzygmbNAjq2H", "expected NAME:HASH"),
        ("{SSHA}W8r/fyL/UzygmbNAjq2HbA6==", "expected NAME:HASH"),
        ("$5$meshlb$" + "a" * 86, "expected NAME:HASH"),
        (f"$6$rounds={SHA_ROUNDS_MAX + 1}$a$" + "a" * 86, "rounds take too long"),
        ("$2b$15$LUGREapsXGIlf6piHvsYaubgHqLKOoteUSDl7Jfxdn72XRvWkp3SG", "a cost above 14"),
    ],
)
def test_an_unsupported_or_too_costly_hash_is_a_fault(hashed: str, fault: str) -> None:
    assert fault in fault_of(hashed.encode())


@pytest.mark.parametrize("salt_bytes", range(33))
def test_a_salted_sha_may_have_a_salt_of_any_length(salt_bytes):
    salt = b"s" * salt_bytes
    digest = hashlib.sha1(b"secret" + salt).digest()
    hashed = b"{SSHA}" + base64.b64encode(digest + salt)
    assert fault_of(hashed) == ""
    assert matches(hashed, b"secret")
    assert not matches(hashed, b"Secret")


def test_bcrypt_compares_the_beginning_of_a_long_password_as_htpasswd_does() -> None:
    password = b"a" * BCRYPT_BYTES_MAX
    hashed = bcrypt.hashpw(password, bcrypt.gensalt(4))
    assert list(match_in_steps(hashed, password + b"more")) == [True]
    assert list(match_in_steps(hashed, password[:-1])) == [False]


@pytest.mark.parametrize("beyond", [0, 1])
def test_a_password_that_is_too_long_is_refused_even_if_it_is_right(beyond) -> None:
    password = b"a" * (PASSWORD_BYTES_MAX + beyond)
    hashed = b"{SHA}" + base64.b64encode(hashlib.sha1(password).digest())
    assert matches(hashed, password) != beyond
    assert list(match_in_steps(hashed, password)) == [not beyond]


def test_the_highest_allowed_costs_are_not_a_fault() -> None:
    assert fault_of(b"$2b$14$" + b"a" * 53) == ""
    assert fault_of(b"$6$rounds=100000$a$" + b"a" * 86) == ""
