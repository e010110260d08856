"""Chooses and checks the TLS Secrets for the hosts of an Ingress.

A listener reads a certificate only when a client asks for it, so routes never wait for the check.
`CertificateChecks` only reports faults and expiry dates; it does not influence the choice.

A host gets the certificate that `tls` names for it, or else another one of its object that is valid
for it, or else the default one. A Secret that is missing, broken, larger than 64 KiB or has a key
of more than 8,192 bits is not used, and its object gets a note.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import field
from pathlib import Path
from typing import Final

from meshlb.config.certificates.dates import Lifetime
from meshlb.config.certificates.trust import TrustFact
from meshlb.config.schema.sites import Sites
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.records import dataclass

CANDIDATES_MAX: Final = 16
"""The most Secrets that are tried for one host: its first handshake may have to read them all."""


@dataclass(slots=True)
class IngressCertificates:
    """The `tls` of one Ingress.

    Attributes:
        files: maps each Secret's file to (the Secret's name, its hosts as text for notes).
        named: maps each host to its files; entries without hosts are under "".
        notes: a note for each Secret that has no file.
    """

    files: dict[Path, tuple[Name, str]] = field(default_factory=dict)
    named: dict[str, list[Path]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    @classmethod
    def of(
        cls, name: Name, obj: Object, files: SecretFiles, read: Callable[[Name], Object | None]
    ) -> "IngressCertificates":
        """Write the files of an object's Secrets, which `read` returns; raises `OSError`."""
        made = cls()
        for entry in obj["spec"].get("tls", ()):
            if entry.get("secretName"):
                secret = Name(name.namespace, entry["secretName"])
                hosts = entry.get("hosts", ())
                shown = ", ".join(hosts[:3]) + " and others" * (len(hosts) > 3) or "its hosts"
                try:
                    path = files.certificate(secret, read(secret))
                except ValueError as error:
                    made.notes.append(_note(str(error), shown))
                    continue
                made.files.setdefault(path, (secret, shown))
                for host in hosts or [""]:
                    made.named.setdefault(host, []).append(path)
        return made

    def naming(self, host: str) -> Iterator[Path]:
        """Yield the files of the `tls` entries that name `host`, its wildcard, or no host."""
        for key in (host, f"*.{host.partition('.')[2]}", ""):
            yield from self.named.get(key, ())[:CANDIDATES_MAX]


def candidates(host: str, objects: Collection[IngressCertificates]) -> tuple[tuple[Path, ...], int]:
    """Return the files to try for a host, and how many of the first ones `tls` names for it.

    As with ingress-nginx, any other Secret of these objects serves the host if it is valid for it.
    """
    found = dict.fromkeys(path for each in objects for path in each.naming(host))
    named = min(len(found), CANDIDATES_MAX)
    for path in (path for each in objects for path in each.files):
        if len(found) >= CANDIDATES_MAX:
            break
        found[path] = None
    return tuple(found)[:CANDIDATES_MAX], named


def _note(fault: str, hosts: str) -> str:
    return f"tls: {fault}; clients of {hosts} get the default certificate"


class CertificateChecks:
    """The results of checking the files of Secrets.

    Attributes:
        lifetimes: the dates of usable certificates. It is replaced whole, for other threads.
        issuers: the dates of the CAs in their chains; it is replaced too.
        faults: why the others cannot be used.
        trust: the facts about each `client_ca` with its `client_crl`; it is replaced too.
    """

    def __init__(self) -> None:
        """Begin without files."""
        self.lifetimes: dict[Path, Lifetime] = {}
        self.issuers: dict[Path, list[TrustFact]] = {}
        self.faults: dict[Path, str] = {}
        self.trust: dict[tuple[Path, Path | None], list[TrustFact]] = {}
        self._due: dict[Path, Name] = {}

    @property
    def is_behind(self) -> bool:
        """Whether some files have not been checked yet."""
        return bool(self._due)

    def add(self, path: Path, secret: Name) -> None:
        """Queue the file of a Secret for a check, unless it has already been checked."""
        if path not in self.lifetimes and path not in self.faults:
            self._due[path] = secret

    def check(self, count: int) -> Iterator[Name]:
        """Check up to `count` files, and yield the Secrets among them that are faulty."""
        from meshlb.config.certificates.loading import read_site_certificate
        from meshlb.config.certificates.trust_reading import issuers_of

        lifetimes = dict(self.lifetimes)
        for _ in range(min(count, len(self._due))):
            path, secret = self._due.popitem()
            try:
                own, *_ = chain = read_site_certificate(path)
                if issuers := issuers_of(path, chain):
                    self.issuers = {**self.issuers, path: issuers}
                lifetimes[path] = Lifetime(path, own.not_valid_before_utc, own.not_valid_after_utc)
            except ValueError as error:
                reason = str(error).removeprefix(f"{path}: ").replace(str(path), "tls.crt")
                expected = f"expected a certificate and its key in the Secret {secret}"
                self.faults[path] = f"{expected}: {reason}"
                yield secret
            except Exception:  # This file is checked again after all others.
                self.lifetimes = lifetimes
                self._due = {path: secret, **self._due}
                raise
        self.lifetimes = lifetimes

    def check_trust(self, sites: Sites) -> None:
        """Read the new CAs and revocation lists of `sites`, and forget those no longer in use."""
        found = {}
        for site in sites.special.values():
            if site.client_check is not None and site.client_check.client_ca is not None:
                from meshlb.config.certificates.trust_reading import read_trust

                files = site.client_check.client_ca, site.client_check.client_crl
                if files not in found:
                    found[files] = self.trust.get(files) or read_trust(*files)
        self.trust = found

    def notes(self, certificates: IngressCertificates) -> list[str]:
        """Return the notes on the Secrets of an Ingress, as far as they have been checked."""
        listed = certificates.files.items()
        found = (_note(self.faults[p], hosts) for p, (_, hosts) in listed if p in self.faults)
        return [*certificates.notes, *found]

    def keep_only(self, used: Collection[Path]) -> None:
        """Forget the results and queued checks of all files that are not in `used`."""
        self.lifetimes = {path: each for path, each in self.lifetimes.items() if path in used}
        self.issuers = {path: each for path, each in self.issuers.items() if path in used}
        self.faults = {path: each for path, each in self.faults.items() if path in used}
        self._due = {path: each for path, each in self._due.items() if path in used}
