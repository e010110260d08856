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
from meshlb.config.schema.table import shorten_to_label
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.kinds import Name
lazy from meshlb.config.certificates.loading import Authorities

CERTIFICATE_BYTES_MAX: Final = 65_536
"""The largest certificate chain with its key, over ten times the usual size.

Other clients wait while a listener reads it. The hosts of a larger one get the default certificate.
"""

BACKEND_CA_BYTES_MAX: Final = 262_144
"""The largest total size of a BackendTLSPolicy's CA certificates, enough for all public CAs.

Other clients wait while a pool reads them. A policy with more is invalid.
"""

_CERTIFICATE_SUFFIX: Final = ".pem"
_USERS_SUFFIX: Final = ".users"
_CA_SUFFIX: Final = ".ca"
_CRL_SUFFIX: Final = ".crl"


class SecretFiles:
    """The files of all Secrets that are in use. Its methods block."""

    def __init__(self, folder: Path) -> None:
        """Use `folder`, which is created at the first write."""
        self._folder = folder
        self._written: dict[tuple[Name, str], tuple[Object, Path]] = {}
        """(Secret's name, file suffix) -> (its latest version, its file). This cache matters
        because thousands of objects may name one Secret.
        """
        self._backend_cas: dict[Name, tuple[tuple[str, ...], Path, str]] = {}
        """For each BackendTLSPolicy: (its latest CAs in PEM, their file, why they are unusable)."""
        self._files_on_disk: set[Path] | None = None
        """All files in the folder; None until `keep_only` has listed it for the first time."""

    def certificate_file(self, name: Name, secret: Object | None) -> Path:
        """Return a file with the certificate chain and the key in a Secret, not yet validated.

        `secret` is None if the Secret does not exist.

        Raises:
            ValueError: the Secret is missing, too large, or lacks `tls.crt` or `tls.key`; the
                message says which.
            OSError: the file cannot be written.
        """
        keys = ("tls.crt", "tls.key")
        # The values are in Base64, where four characters encode three bytes.
        size_bytes = sum(len((secret or {}).get(key) or "") for key in keys) * 3 // 4
        if size_bytes > CERTIFICATE_BYTES_MAX:
            raise ValueError(
                f"expected at most {CERTIFICATE_BYTES_MAX >> 10} KiB in the Secret {name}, but"
                f" found {size_bytes >> 10} KiB; keep only the certificate, its issuers and key"
            )
        return self._write(name, secret, keys, _CERTIFICATE_SUFFIX)

    def htpasswd_file(self, name: Name, secret: Object | None, *, is_map: bool = False) -> Path:
        """Return an htpasswd file with the users in a Secret; it raises as `certificate_file` does.

        Args:
            is_map: each key of the Secret is a user; otherwise all users are in the key `auth`.
        """
        if is_map and secret is not None:
            secret = {"auth": _as_htpasswd(name, secret.get("users", {}))}
        path = self._write(name, secret, ("auth",), _USERS_SUFFIX)
        try:
            read_users(path)
        except ValueError as error:
            # The Secret's author does not know the node's file, so name the Secret instead.
            raise ValueError(
                str(error).replace(str(path), f"`auth` of the Secret {name}")
            ) from None
        return path

    def client_ca_files(self, name: Name, secret: Object | None) -> dict[str, str]:
        """Return the options `client_ca` and, if the Secret has a CRL, `client_crl`, as file paths.

        It raises as `certificate_file` does.
        """
        ca = self._write(name, secret, ("ca.crt",), _CA_SUFFIX)
        crl = None
        if secret and secret.get("ca.crl"):
            crl = self._write(name, secret, ("ca.crl",), _CRL_SUFFIX)
        try:
            # Load the files once, only to validate them.
            Authorities(ca, revoked=crl).load(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        except ValueError as error:
            fault = str(error).replace(str(ca), f"`ca.crt` of the Secret {name}")
            if crl is not None:
                fault = fault.replace(str(crl), f"`ca.crl` of the Secret {name}")
            raise ValueError(fault) from None
        return {"client_ca": str(ca), **({} if crl is None else {"client_crl": str(crl)})}

    def backend_ca_file(self, policy: Name, pem_texts: tuple[str, ...]) -> Path:
        """Return a file with `pem_texts`, the CAs in the ConfigMaps of a BackendTLSPolicy.

        It raises as `certificate_file` does.
        """
        if (size_bytes := sum(map(len, pem_texts))) > BACKEND_CA_BYTES_MAX:
            raise ValueError(
                f"expected at most {BACKEND_CA_BYTES_MAX >> 10} KiB of CA certificates, but found"
                f" {size_bytes >> 10} KiB; keep only the CAs of the pods"
            )
        cached_texts, path, fault = self._backend_cas.get(policy, (None, Path(), ""))
        if cached_texts != pem_texts:
            # `_write` expects the form of a Secret.
            content = {"ca.crt": base64.b64encode("\n".join(pem_texts).encode())}
            path = self._write(policy, content, ("ca.crt",), _CA_SUFFIX)
            fault = ""
            try:
                Authorities(path).load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
            except ValueError as error:
                fault = str(error).replace(str(path), "`ca.crt` of caCertificateRefs")
            self._backend_cas[policy] = pem_texts, path, fault
        if fault:
            raise ValueError(fault)
        return path

    def keep_only(self, used: Collection[Path]) -> None:
        """Remove all files but those in `used`, such as those of changed or deleted Secrets."""
        # In both caches, `entry[1]` is the file.
        self._written = {key: entry for key, entry in self._written.items() if entry[1] in used}
        self._backend_cas = {
            policy: entry for policy, entry in self._backend_cas.items() if entry[1] in used
        }
        if self._files_on_disk is None:
            self._files_on_disk = {
                file
                for suffix in (_CERTIFICATE_SUFFIX, _USERS_SUFFIX, _CA_SUFFIX, _CRL_SUFFIX)
                for file in self._folder.glob(f"*{suffix}")
            }
        for path in self._files_on_disk.difference(used):
            with suppress(OSError):
                path.unlink(missing_ok=True)
                self._files_on_disk.remove(path)

    def _write(self, name: Name, secret: Object | None, keys: tuple[str, ...], suffix: str) -> Path:
        """Write the decoded values of a Secret's `keys` to one file, and return its path."""
        if secret is None:
            raise ValueError(f"there is no Secret {name}")
        if missing := [key for key in keys if not secret.get(key)]:
            raise ValueError(f"the Secret {name} has no `{missing[0]}`")
        cached = self._written.get((name, suffix))
        if cached is not None and cached[0] is secret:
            return cached[1]
        content = b"\n".join(base64.b64decode(secret[key]) for key in keys)
        digest = hashlib.blake2b(content, digest_size=8).hexdigest()
        path = self._folder / f"{name.namespace}_{shorten_to_label(name.name)}_{digest}{suffix}"
        self._store(path, content)
        self._written[name, suffix] = secret, path
        if self._files_on_disk is not None:
            self._files_on_disk.add(path)
        return path

    def _store(self, path: Path, content: bytes) -> None:
        """Write `content` to a private file, unless the file has that content already."""
        with suppress(OSError):
            if path.read_bytes() == content:
                return
        if not self._folder.is_dir():
            self._folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._folder.mkdir(mode=0o700, exist_ok=True)
        # No fsync is needed: after a crash the file is compared, and written again.
        with open(path, "wb", opener=partial(os.open, mode=0o600)) as file:
            file.write(content)


def _as_htpasswd(name: Name, users: Mapping[str, str]) -> bytes:
    """Return the users of a Secret as htpasswd writes them, in Base64."""
    if not (users and all(users.values())):
        culprit = next((f"`{user}`" for user, hashed in users.items() if not hashed), "each one")
        raise ValueError(
            f"expected the hash of a password in each key of the Secret {name}, but {culprit} has"
            " something else; make the hashes with `htpasswd -B`"
        )
    lines = (
        b"%b:%b\n" % (user.encode(), base64.b64decode(hashed).strip())
        for user, hashed in sorted(users.items())
    )
    return base64.b64encode(b"".join(lines))
