"""Chooses and checks the TLS Secrets for the hosts of an Ingress.

A listener reads a certificate only when a client asks for it, so routes never wait for the check.
`CertificateChecks` only reports errors and expiry dates; it does not influence the choice.

A host gets the certificate that the Ingress's `spec.tls` lists for it, or else another certificate
of that Ingress which is valid for the host, or else the default certificate. A Secret that is
missing, broken, larger than 64 KiB or has a key of more than 8,192 bits is not used, and its
Ingress gets a note, which is a warning for its author.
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
lazy from meshlb.config.certificates.loading import read_site_certificate
lazy from meshlb.config.certificates.trust_reading import chain_facts, read_ca_facts

CANDIDATES_MAX: Final = 16
"""The most Secrets that are tried for one host: its first handshake may have to read them all."""


@dataclass(slots=True)
class IngressCertificates:
    """The certificate files for the `spec.tls` of one Ingress.

    Attributes:
        files: maps each Secret's file to (the Secret's name, its hosts as text for warnings).
        files_by_host: maps each host to its files; entries without hosts are under "".
        notes: a warning for each Secret that is missing, incomplete or too large to get a file.
    """

    files: dict[Path, tuple[Name, str]] = field(default_factory=dict)
    files_by_host: dict[str, list[Path]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    @classmethod
    def of(
        cls,
        name: Name,
        obj: Object,
        files: SecretFiles,
        get_secret: Callable[[Name], Object | None],
    ) -> IngressCertificates:
        """Write the TLS Secrets of the Ingress `obj` to files, and index these by host.

        `get_secret` returns a Secret, or None if it does not exist.

        Raises:
            OSError: a file cannot be written.
        """
        certificates = cls()
        for entry in obj["spec"].get("tls", ()):
            if entry.get("secretName"):
                secret = Name(name.namespace, entry["secretName"])
                hosts = entry.get("hosts", ())
                hosts_text = ", ".join(hosts[:3]) + " and others" * (len(hosts) > 3) or "its hosts"
                try:
                    path = files.certificate_file(secret, get_secret(secret))
                except ValueError as error:
                    certificates.notes.append(_fallback_note(str(error), hosts_text))
                    continue
                certificates.files.setdefault(path, (secret, hosts_text))
                for host in hosts or [""]:
                    certificates.files_by_host.setdefault(host, []).append(path)
        return certificates

    def files_listed_for(self, host: str) -> Iterator[Path]:
        """Yield the files of the `tls` entries that name `host`, its wildcard, or no host."""
        for key in (host, f"*.{host.partition('.')[2]}", ""):
            yield from self.files_by_host.get(key, ())[:CANDIDATES_MAX]


def candidate_files(
    host: str, ingresses: Collection[IngressCertificates]
) -> tuple[tuple[Path, ...], int]:
    """Return (the certificate files to try for `host`, how many of them `spec.tls` lists for it).

    The listed files come first. They are followed by the other Secrets of these Ingresses: as with
    ingress-nginx, any of them serves the host if its certificate is valid for that host.
    """
    # The dict serves as an ordered set.
    paths = dict.fromkeys(path for ingress in ingresses for path in ingress.files_listed_for(host))
    listed_count = min(len(paths), CANDIDATES_MAX)
    for path in (path for ingress in ingresses for path in ingress.files):
        if len(paths) >= CANDIDATES_MAX:
            break
        paths[path] = None
    return tuple(paths)[:CANDIDATES_MAX], listed_count


def _fallback_note(fault: str, hosts: str) -> str:
    return f"tls: {fault}; clients of {hosts} get the default certificate"


class CertificateChecks:
    """Validates the certificate files of Secrets in batches, and keeps the results.

    Other threads read `lifetimes`, `issuers` and `trust`, so these are replaced, not modified.

    Attributes:
        lifetimes: the validity period of each usable certificate.
        issuers: for each certificate, the periods of the CAs in its chain that expire before it.
        faults: for each unusable file, why it cannot be used.
        trust: the validity periods and defects of the CAs and CRLs that verify client certificates,
            by the pair of files (`client_ca`, `client_crl`).
    """

    def __init__(self) -> None:
        """Begin without files."""
        self.lifetimes: dict[Path, Lifetime] = {}
        self.issuers: dict[Path, list[TrustFact]] = {}
        self.faults: dict[Path, str] = {}
        self.trust: dict[tuple[Path, Path | None], list[TrustFact]] = {}
        self._unchecked: dict[Path, Name] = {}
        """The files that wait for their check, each with the name of its Secret."""

    @property
    def has_unchecked_files(self) -> bool:
        """Whether some files have not been checked yet."""
        return bool(self._unchecked)

    def add(self, path: Path, secret: Name) -> None:
        """Queue the file of a Secret for a check, unless it has already been checked."""
        if path not in self.lifetimes and path not in self.faults:
            self._unchecked[path] = secret

    def check(self, count: int) -> Iterator[Name]:
        """Check up to `count` files, and yield the Secrets among them that are faulty."""
        lifetimes = dict(self.lifetimes)
        for _ in range(min(count, len(self._unchecked))):
            path, secret = self._unchecked.popitem()
            try:
                leaf, *_ = chain = read_site_certificate(path)
                if issuers := chain_facts(path, chain):
                    self.issuers = {**self.issuers, path: issuers}
                lifetimes[path] = Lifetime(
                    path, leaf.not_valid_before_utc, leaf.not_valid_after_utc
                )
            except ValueError as error:
                # The Secret's author knows the key `tls.crt`, but not the node's file.
                reason = str(error).removeprefix(f"{path}: ").replace(str(path), "tls.crt")
                expected = f"expected a certificate and its key in the Secret {secret}"
                self.faults[path] = f"{expected}: {reason}"
                yield secret
            except Exception:
                # A bug: keep the results so far. `popitem` takes from the end, so this file is
                # checked again after all others.
                self.lifetimes = lifetimes
                self._unchecked = {path: secret, **self._unchecked}
                raise
        self.lifetimes = lifetimes

    def check_trust(self, sites: Sites) -> None:
        """Read the client CAs and CRLs that are new in `sites`, and forget the unused ones.

        A site has the routes and certificates of one host.
        """
        trust = {}
        # `non_simple` includes all sites that check client certificates.
        for site in sites.non_simple.values():
            if site.client_check is not None and site.client_check.client_ca is not None:
                files = site.client_check.client_ca, site.client_check.client_crl
                if files not in trust:
                    trust[files] = self.trust.get(files) or read_ca_facts(*files)
        self.trust = trust

    def notes(self, certificates: IngressCertificates) -> list[str]:
        """Return the warnings about the Secrets of an Ingress, as far as they have been checked."""
        files = certificates.files.items()
        fault_notes = (
            _fallback_note(self.faults[path], hosts)
            for path, (_, hosts) in files
            if path in self.faults
        )
        return [*certificates.notes, *fault_notes]

    def keep_only(self, used: Collection[Path]) -> None:
        """Forget the results and queued checks of all files that are not in `used`."""
        self.lifetimes = {path: dates for path, dates in self.lifetimes.items() if path in used}
        self.issuers = {path: dates for path, dates in self.issuers.items() if path in used}
        self.faults = {path: fault for path, fault in self.faults.items() if path in used}
        self._unchecked = {path: secret for path, secret in self._unchecked.items() if path in used}
