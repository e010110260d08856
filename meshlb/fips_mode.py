"""Lets meshlb run in FIPS mode where it can, and says that it does not comply.

Many modules of meshlb compute hashes while they are imported, so this one imports none of them.
"""

import os
import sys

IGNORED_VARIABLE = "MESHLB_OPENSSL_CONF_IGNORED"
"""The environment variable that is set while `OPENSSL_CONF` names an empty file.

It holds the original value of `OPENSSL_CONF`, and is empty if there was none.
"""

KERNEL_FLAG = "/proc/sys/crypto/fips_enabled"

REMEDY = "if you have to comply with FIPS, do not run meshlb on this machine"


def ignore_unusable_policy() -> None:
    """Run this program again without `openssl.cnf`, if that file leaves OpenSSL no algorithms.

    In FIPS mode the file allows only the FIPS provider, which the packages' OpenSSL does not have.
    OpenSSL reads the file once in a process, so only a new process can ignore it.
    """
    if IGNORED_VARIABLE in os.environ:
        return
    try:
        import _hashlib  # noqa: F401 - Python cannot load this module if OpenSSL refuses HMAC
    except ImportError:
        original = os.environ.get("OPENSSL_CONF", "")
        environment = {**os.environ, "OPENSSL_CONF": os.devnull, IGNORED_VARIABLE: original}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def original_environment() -> dict[str, str]:
    """Return the environment for the operator's own programs, which must follow `openssl.cnf`."""
    environment = dict(os.environ)
    if (original := environment.pop(IGNORED_VARIABLE, None)) is not None:
        environment.pop("OPENSSL_CONF", None)
        if original:
            environment["OPENSSL_CONF"] = original
    return environment


def compliance_warnings() -> list[str]:
    """Return a warning if the kernel or OpenSSL's configuration is in FIPS mode."""
    if IGNORED_VARIABLE in os.environ:
        return [
            "meshlb is not FIPS compliant; it ignores all of openssl.cnf, because that file allows"
            " none of its algorithms, as in FIPS mode"
        ]
    if _may_be_fips_mode() or _is_kernel_in_fips_mode():
        return ["this machine is in FIPS mode, but meshlb is not FIPS compliant"]
    return []


def _is_kernel_in_fips_mode() -> bool:
    try:
        with open(KERNEL_FLAG, "rb") as flag:
            return flag.read().strip() == b"1"
    except OSError:  # The kernel was built without that mode.
        return False


def why_unusable() -> str:
    """Return an error message if this Python refuses an algorithm that meshlb needs, else ""."""
    algorithm = "BLAKE2"  # The one that is being tried, for the message.
    try:
        import hashlib

        hashlib.blake2b(key=b"trial", person=b"trial", digest_size=16)
        if _may_be_fips_mode():  # The other tests are too slow to run for every command.
            algorithm = "TLS"
            import ssl

            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            algorithm = "X25519"
            from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

            X25519PrivateKey.generate()
    except Exception:  # Each vendor's FIPS patches raise different errors.
        return (
            f"this Python refuses {algorithm}, as it does in FIPS mode. meshlb needs it, and is not"
            " FIPS compliant; run it on a machine without that mode, or install one of its"
            " packages, which bring their own Python"
        )
    return ""


def _may_be_fips_mode() -> bool:
    try:
        from _hashlib import get_fips_mode
    except ImportError:  # Python 3.15 cannot load this module if OpenSSL refuses HMAC.
        return True
    return bool(get_fips_mode())
