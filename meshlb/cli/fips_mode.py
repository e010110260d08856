"""Finds out whether FIPS mode keeps meshlb from running.

Many modules compute hashes while they are imported, so this one imports none of them.
"""

from contextlib import suppress


def why_unusable() -> str:
    """Return a sentence if this Python refuses an algorithm that meshlb needs; otherwise ""."""
    algorithm = "BLAKE2"
    try:
        import hashlib

        hashlib.blake2b(key=b"trial", person=b"trial", digest_size=16)
        if _is_fips_mode():  # The other trials are too slow for each command on each machine.
            algorithm = "TLS"
            import ssl

            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            algorithm = "X25519"
            from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

            X25519PrivateKey.generate()
    except Exception:  # Each vendor's patches raise other errors.
        return (
            f"this Python refuses {algorithm}, as it does in FIPS mode. meshlb needs it, and is not"
            " FIPS compliant; run it on a machine without that mode, or install its archive, which"
            " ignores the mode"
        )
    return ""


def _is_fips_mode() -> bool:
    with suppress(ImportError):
        from _hashlib import get_fips_mode

        return bool(get_fips_mode())
    return False
