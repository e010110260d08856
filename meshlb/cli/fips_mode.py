"""Finds out whether FIPS mode keeps meshlb from running.

Many modules of meshlb compute hashes while they are imported, so this one imports none of them.
"""

from contextlib import suppress


def why_unusable() -> str:
    """Return an error message if this Python refuses an algorithm that meshlb needs, else ""."""
    algorithm = "BLAKE2"  # The one that is being tried, for the message.
    try:
        import hashlib

        hashlib.blake2b(key=b"trial", person=b"trial", digest_size=16)
        if _is_fips_mode():  # The other tests are too slow to run for every command everywhere.
            algorithm = "TLS"
            import ssl

            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            algorithm = "X25519"
            from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

            X25519PrivateKey.generate()
    except Exception:  # Each vendor's FIPS patches raise different errors.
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
