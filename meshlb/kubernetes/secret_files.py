"""Writes the certificates and password hashes in Secrets to files, where listeners expect them.

Only the node may read the folder. A file's name has a hash of its content, as in
`shop_tls_DIGEST.pem`, so the file never changes while a listener or a worker may read it.
"""

import base64
import hashlib
import os
import ssl
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from meshlb.config.loader import read_users
from meshlb.config.schema.table import shortened
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.kinds import Name

CERTIFICATE_BYTES_MAX: Final = 65_536
"""The largest chain with its key, over ten times the usual size: other clients wait while a
listener reads it. The hosts of a larger one get the default certificate."""

BACKEND_CA_BYTES_MAX: Final = 262_144
"""The most CA certificates of a BackendTLSPolicy, enough for all public ones: other clients wait
while a pool reads them. A policy with more is invalid."""

_CERTIFICATE: Final = ".pem"
_USERS: Final = ".users"
_AUTHORITIES: Final = ".ca"
_REVOKED: Final = ".crl"


class SecretFiles:
    """The files of all Secrets that are in use. Its methods block."""

    def __init__(self, folder: Path) -> None:
        """Use `folder`, which is created at the first write."""
        self._folder = folder
        self._written: dict[tuple[Name, str], tuple[Object, Path]] = {}
        """The latest file of each kind for each Secret; thousands of objects may name one."""
        self._backend_cas: dict[Name, tuple[tuple[str, ...], Path, str]] = {}
        """The latest CAs of each BackendTLSPolicy, with their file and their fault."""
        self._present: set[Path] | None = None
        """All files in the folder, once `keep_only` has looked."""

    def certificate(self, name: Name, secret: Object | None) -> Path:
        """Return a file with the certificate chain and the key in a Secret, unchecked.

        Raises:
            ValueError: it lacks one of them; the message says which.
            OSError: the file cannot be written.
        """
        keys = ("tls.crt", "tls.key")
        size_bytes = sum(len((secret or {}).get(key) or "") for key in keys) * 3 // 4
        if size_bytes > CERTIFICATE_BYTES_MAX:
            raise ValueError(
                f"expected at most {CERTIFICATE_BYTES_MAX >> 10} KiB in the Secret {name}, but"
                f" found {size_bytes >> 10} KiB; keep only the certificate, its issuers and key"
            )
        return self._write(name, secret, keys, _CERTIFICATE)

    def users(self, name: Name, secret: Object | None, *, is_map: bool = False) -> Path:
        """Return a file with the users in a Secret; raises the same as `certificate`.

        Args:
            is_map: each key is a user; otherwise all users are in the key `auth`.
        """
        if is_map and secret is not None:
            secret = {"auth": _as_lines(name, secret.get("users", {}))}
        path = self._write(name, secret, ("auth",), _USERS)
        try:
            read_users(path)
        except ValueError as error:
            raise ValueError(
                str(error).replace(str(path), f"`auth` of the Secret {name}")
            ) from None
        return path

    def authorities(self, name: Name, secret: Object | None) -> dict[str, str]:
        """Return `client_ca` and `client_crl` for a Secret; raises the same as `certificate`."""
        from meshlb.config.certificates.loading import Authorities

        ca = self._write(name, secret, ("ca.crt",), _AUTHORITIES)
        crl = None
        if secret and secret.get("ca.crl"):
            crl = self._write(name, secret, ("ca.crl",), _REVOKED)
        try:
            Authorities(ca, revoked=crl).load(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        except ValueError as error:
            fault = str(error).replace(str(ca), f"`ca.crt` of the Secret {name}")
            if crl is not None:
                fault = fault.replace(str(crl), f"`ca.crl` of the Secret {name}")
            raise ValueError(fault) from None
        return {"client_ca": str(ca), **({} if crl is None else {"client_crl": str(crl)})}

    def backend_authorities(self, policy: Name, texts: tuple[str, ...]) -> Path:
        """Return a file with the CAs in a policy's ConfigMaps; raises the same as `certificate`."""
        from meshlb.config.certificates.loading import Authorities

        if (size_bytes := sum(map(len, texts))) > BACKEND_CA_BYTES_MAX:
            raise ValueError(
                f"expected at most {BACKEND_CA_BYTES_MAX >> 10} KiB of CA certificates, but found"
                f" {size_bytes >> 10} KiB; keep only the CAs of the pods"
            )
        known, path, fault = self._backend_cas.get(policy, (None, Path(), ""))
        if known != texts:
            content = {"ca.crt": base64.b64encode("\n".join(texts).encode())}
            path = self._write(policy, content, ("ca.crt",), _AUTHORITIES)
            fault = ""
            try:
                Authorities(path).load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
            except ValueError as error:
                fault = str(error).replace(str(path), "`ca.crt` of caCertificateRefs")
            self._backend_cas[policy] = texts, path, fault
        if fault:
            raise ValueError(fault)
        return path

    def keep_only(self, used: Collection[Path]) -> None:
        """Remove the files of Secrets that have changed, or are no longer used."""
        self._written = {key: each for key, each in self._written.items() if each[1] in used}
        self._backend_cas = {n: each for n, each in self._backend_cas.items() if each[1] in used}
        if self._present is None:
            self._present = {
                p
                for end in (_CERTIFICATE, _USERS, _AUTHORITIES, _REVOKED)
                for p in self._folder.glob(f"*{end}")
            }
        for path in self._present.difference(used):
            with suppress(OSError):
                path.unlink(missing_ok=True)
                self._present.remove(path)

    def _write(self, name: Name, secret: Object | None, keys: tuple[str, ...], ending: str) -> Path:
        if secret is None:
            raise ValueError(f"there is no Secret {name}")
        if missing := [key for key in keys if not secret.get(key)]:
            raise ValueError(f"the Secret {name} has no `{missing[0]}`")
        known = self._written.get((name, ending))
        if known is not None and known[0] is secret:
            return known[1]
        content = b"\n".join(base64.b64decode(secret[key]) for key in keys)
        digest = hashlib.blake2b(content, digest_size=8).hexdigest()
        path = self._folder / f"{name.namespace}_{shortened(name.name)}_{digest}{ending}"
        self._store(path, content)
        self._written[name, ending] = secret, path
        if self._present is not None:
            self._present.add(path)
        return path

    def _store(self, path: Path, content: bytes) -> None:
        with suppress(OSError):
            if path.read_bytes() == content:
                return
        if not self._folder.is_dir():
            self._folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._folder.mkdir(mode=0o700, exist_ok=True)
        # No flush is needed: after a crash the file is compared, and written again.
        with open(path, "wb", opener=partial(os.open, mode=0o600)) as file:
            file.write(content)


def _as_lines(name: Name, users: Mapping[str, str]) -> bytes:
    """Return the users of a Secret as htpasswd writes them, in Base64."""
    if not (users and all(users.values())):
        found = next((f"`{user}`" for user, hashed in users.items() if not hashed), "each one")
        raise ValueError(
            f"expected the hash of a password in each key of the Secret {name}, but {found} has"
            " something else; make the hashes with `htpasswd -B`"
        )
    lines = (
        b"%b:%b\n" % (user.encode(), base64.b64decode(hashed).strip())
        for user, hashed in sorted(users.items())
    )
    return base64.b64encode(b"".join(lines))
