"""Finds out whether FIPS mode keeps meshlb from running.

Many modules of meshlb compute hashes while they are imported, so this one imports none of them.
"""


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
            " FIPS compliant; run it on a machine without that mode, or install its archive, which"
            " ignores the mode"
        )
    return ""


def _may_be_fips_mode() -> bool:
    try:
        from _hashlib import get_fips_mode
    except ImportError:  # Python 3.15 cannot load this module if OpenSSL refuses HMAC.
        return True
    return bool(get_fips_mode())
