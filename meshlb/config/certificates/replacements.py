"""Decides which replaced certificates, CAs and CRLs a node may use without a reload.

This is for `node.watch_certificates`. Suppose a renewal tool has written a new certificate, but not
yet its key. No operator has said that the files are complete, so the rules are stricter than for a
reload: each new file is also compared with the one in use. The caller passes in the new contents
and the time.

A certificate that is not valid yet is used within 40 s of becoming valid. If a CRL file is refused
because of one CA's list, the new lists of its other CAs still apply. Otherwise their revocations
would be missed, and their clients would be locked out when the lists in use expire.
"""

import re
import ssl
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack
from datetime import datetime
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding

from meshlb.config.certificates import certificate_advice, loading, tls_faults
from meshlb.config.certificates.dates import Lifetime
from meshlb.config.certificates.issuer import Issuer
from meshlb.config.certificates.loading import Authorities, Certificates, issuer_of, subject_of
from meshlb.config.certificates.tls_policy import trial_context
from meshlb.config.certificates.trust import TrustPeriods
from meshlb.config.certificates.trust_reading import read_ca_facts
from meshlb.config.kept_files import kept_path, tables_of
from meshlb.config.schema import PoolTlsSettings, Settings
from meshlb.files.memory_files import file_with
from meshlb.text.name_lists import shortened_list

_IF_INTENDED = "if that is intended, run `meshlb reload`"

# Matches a BEGIN line of PEM that breaks off, such as `-----BEGIN CERT`.
_is_truncated_begin_line = re.compile(rb"-{1,5}|-----B[A-Z0-9 #]*-{0,4}").fullmatch

_Check = tuple[tuple[Path, ...], Callable[[], object]]
"""The files that a check covers, and its function, which raises `ValueError` to refuse them."""


class Replacements:
    """The new contents of replaced files, which `judge` divides into accepted and refused ones.

    In these methods, reading a path from the settings gives the content that is in use, which the
    node keeps in memory (see `kept_files`). `_with_new_content` returns a path that reads the
    replacement.

    Attributes:
        accepted: the new contents that have not been refused, by path. For a refused CRL file, it
            may have the part that is usable.
        refused: the reason for each file that cannot be used as it is.
        former_roots: the names of root CAs that may have been removed, now or earlier. Their CRLs
            may then be removed too. The caller passes the set on to the next instance.
    """

    def __init__(
        self,
        contents: Mapping[Path, bytes],
        *,
        renamed: Collection[Path],
        now: datetime,
        former_roots: Collection[str] = (),
    ) -> None:
        """Start with all new `contents` accepted.

        `renamed` are the files that were replaced by an atomic rename, and so are not half-written.
        """
        self.accepted = dict(contents)
        self.refused: dict[Path, str] = {}
        self.former_roots = set(former_roots)
        self._new_contents = contents
        self._renamed = renamed
        self._now = now

    def judge(self, settings: Settings) -> None:
        """Move unusable files from `accepted` to `refused`; `settings` has the contents in use."""
        checks = list(self._checks(settings))

        # Tables may share a file. Refusing it for one table can make another table's check fail,
        # so repeat until nothing more is refused.
        accepted_count = 0
        while accepted_count != len(self.accepted):
            accepted_count = len(self.accepted)
            for files, check in checks:
                changed = self.accepted.keys() & files
                if changed and (fault := _fault_of(check)):
                    for path in changed:
                        del self.accepted[path]
                        self.refused[path] = fault

        # A good file may have been refused along with a bad one, so try the refused files of each
        # check again without the others.
        if len(self.refused) > 1:
            groups = (frozenset(self.refused.keys() & covered) for covered, _ in checks)
            for group in dict.fromkeys(groups):
                self._retry_group(self.refused.keys() & group, checks)

        for table in tables_of(settings):
            if (crl := getattr(table, "client_crl", None)) and crl in self.refused:
                # Errors are ignored here; the file has already been refused with a reason.
                _fault_of(partial(self._salvage_revocations, crl, checks))

    def _salvage_revocations(self, crl: Path, checks: list[_Check]) -> None:
        """From a refused CRL file, accept each CA's CRLs if they are valid and up to date."""
        offered = loading.intact_crls_in(self._new_contents[crl])
        for issuer in dict.fromkeys(entry.issuer for entry in offered):
            in_use = loading.read_crls(self._with_new_content(crl))
            new = [entry for entry in offered if entry.issuer == issuer]
            old = [entry for entry in in_use if entry.issuer == issuer]
            if not _adds_to(old, new):
                continue

            # Swap in this CA's CRLs, and undo that if a check fails.
            merged = [entry for entry in in_use if entry.issuer != issuer] + new
            before = dict(self.accepted)
            merged_pem = b"".join(entry.public_bytes(Encoding.PEM) for entry in merged)
            # Use a plain path as the key: `crl` itself carries the old content.
            self.accepted[Path(str(crl))] = merged_pem
            if any(_fault_of(check) for files, check in checks if crl in files):
                self.accepted = before

    def _retry_group(self, group: set[Path], checks: list[_Check]) -> None:
        """Accept the refused files in `group` if they pass the checks on their own."""
        self.accepted |= {path: self._new_contents[path] for path in group}
        is_bad = any(_fault_of(check) for files, check in checks if group.intersection(files))
        for path in group:
            if is_bad:
                del self.accepted[path]
            else:
                del self.refused[path]

    def _checks(self, settings: Settings) -> Iterator[_Check]:
        """Yield all checks for the replaced files and for the TLS files in `settings`."""
        for path in sorted(self.accepted):
            yield (path,), partial(self._check_not_truncated, path)

        for table in tables_of(settings):
            files = {name: path for name, path in vars(table).items() if isinstance(path, Path)}
            if (cert := files.get("cert")) and (key := files.get("key")):
                # A pool's certificate is a client certificate, for its backends.
                serves = not isinstance(table, PoolTlsSettings)
                yield (cert, key), partial(self._check_pair, cert, key, serves=serves)
            if ca := files.get("ca") or files.get("client_ca"):
                yield (ca,), partial(self._check_authorities, ca)
                if crl := files.get("client_crl"):
                    yield (ca, crl), partial(self._check_crls, ca, crl)
            if issuer := files.get("issuer_file"):
                yield (issuer,), partial(self._check_issuer, issuer)

        if settings.cluster is not None and (tls := settings.cluster.tls) is not None:
            yield (tls.cert, tls.key, tls.ca), partial(self._check_cluster_tls, vars(tls), settings)

    def _with_new_content(self, path: Path) -> Path:
        """Return a path that reads the new content of `path` if it is accepted, or else the old."""
        return kept_path(path, self.accepted[path]) if path in self.accepted else path

    def _check_not_truncated(self, path: Path) -> None:
        """Refuse a file that ends within a BEGIN line, which parsers take for a comment."""
        content = self.accepted[path]
        if b"-----END " in content and _is_truncated_begin_line(content.rpartition(b"\n")[2]):
            raise ValueError("the file is cut short; copy it again")

    def _check_pair(self, cert: Path, key: Path, *, serves: bool) -> None:
        """Refuse a new certificate and key that are unusable, or worse than those in use.

        `serves` says whether it is a server's certificate, whose key usage and names matter too.
        """
        trial = trial_context()
        # `read_key` validates the key, which `load_certificate` does not.
        loading.read_key(self._with_new_content(key))
        new_chain = loading.load_certificate(
            trial, self._with_new_content(cert), self._with_new_content(key)
        )
        old_chain = loading.read_certificates(cert)
        # If neither chain is valid now, nothing is lost, and this machine's clock may be wrong.
        if (fault := self._date_fault(cert, new_chain)) and not self._date_fault(cert, old_chain):
            raise ValueError(fault)

        old_intermediates = _intermediates(old_chain)
        new_intermediates = _intermediates(new_chain)
        # A file that was overwritten in place may not have been written to its end yet.
        is_shorter = len(new_intermediates) < len(old_intermediates)
        may_be_truncated = cert not in self._renamed and is_shorter
        if may_be_truncated or _loses_issuer(old_chain, new_chain):
            raise ValueError(f"{cert}: the chain lacks an intermediate certificate; {_IF_INTENDED}")

        old_leaf = old_chain[0]
        new_leaf = new_chain[0]
        if serves and loading.is_for_servers(old_leaf) and not loading.is_for_servers(new_leaf):
            raise ValueError(f"{cert}: lacks the extended key usage serverAuth; reissue it")
        # A self-signed certificate is often a placeholder, so its names need not be kept.
        if serves and not loading.is_root(old_leaf) and _loses_all_names(old_leaf, new_leaf):
            raise ValueError(
                f"{cert}: has none of the names of the certificate in use; {_IF_INTENDED}"
            )

    def _date_fault(self, path: Path, chain: Certificates) -> str | None:
        """Return why `chain` is not valid at the current time, or None if it is."""
        not_before = chain[0].not_valid_before_utc
        not_after = loading.usable_until(chain)
        return Lifetime(path, not_before, not_after).fault(self._now)

    def _valid_cas(self, ca: Path) -> Certificates:
        """Return the certificates in the CA file `ca` that are valid at the current time."""
        return [cert for cert in Authorities(ca).certificates if not self._date_fault(ca, [cert])]

    def _check_authorities(self, ca: Path) -> None:
        """Refuse a bundle that may have lost a CA by accident: a truncated one can look valid."""
        Authorities(self._with_new_content(ca)).load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        old_cas = self._valid_cas(ca)
        new_cas = self._valid_cas(self._with_new_content(ca))
        removed_roots = (cert for cert in old_cas if loading.is_root(cert) and cert not in new_cas)
        self.former_roots.update(subject_of(cert).rfc4514_string() for cert in removed_roots)
        if any(map(_may_issue, old_cas)) and not any(map(_may_issue, new_cas)):
            raise ValueError(f"{ca}: has no CA certificate that is valid now; {_IF_INTENDED}")

        if ca in self._renamed:
            return  # The file is complete, so any missing CA was removed on purpose.
        for lost in [cert for cert in old_cas if cert not in new_cas]:
            # A CA is not lost if it was renewed with the same name and the same public key.
            renewals = (cert for cert in new_cas if subject_of(cert) == subject_of(lost))
            if not any(loading.are_a_pair(cert, lost) for cert in renewals):
                raise ValueError(
                    f"{ca}: lacks the CA {subject_of(lost).rfc4514_string()}, and may be"
                    " half-written; to remove a CA, replace the file by a rename, or run"
                    " `meshlb reload`"
                )

    def _check_crls(self, ca: Path, crl: Path) -> None:
        """Refuse files that leave a CA without a valid CRL, or replace a CRL with an older one."""
        new_ca = self._with_new_content(ca)
        new_crl = self._with_new_content(crl)
        Authorities(new_ca, revoked=new_crl).load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))

        # A CA's name appears in these lists once for each of its keys and CRL scopes.
        covered_before = self._cas_with_valid_crl(ca, crl)
        covered_after = self._cas_with_valid_crl(new_ca, new_crl)
        new_cas = self._valid_cas(new_ca)
        ca_names = {subject_of(cert).rfc4514_string() for cert in new_cas}
        keeps_all_cas = set(self._valid_cas(ca)) <= set(new_cas)
        if keeps_all_cas:
            lacking = {
                name
                for name in covered_before
                if covered_after.count(name) < covered_before.count(name)
            }
            # A root that was removed earlier needs no CRL any more.
            lacking -= self.former_roots - ca_names
        else:
            # A CA is being removed, and its CRLs and those of its intermediates may go with it.
            # The remaining CAs must keep theirs, and at least one of them needs a CRL.
            if ca_names.isdisjoint(covered_after):
                needed = ca_names
            else:
                needed = ca_names.intersection(covered_before)
            lacking = needed.difference(covered_after)
        if lacking:
            raise ValueError(
                f"{crl}: lacks a valid revocation list of the CA {min(lacking)}, whose clients"
                f" would be refused; put its current list into the file, or {_IF_INTENDED}"
            )

        issued_in_use = _latest_crl_dates(crl)
        for (name, series), issued in _latest_crl_dates(new_crl).items():
            # An older CRL is acceptable if the one in use is dated in the future.
            if issued < issued_in_use.get((name, series), issued) <= self._now:
                raise ValueError(
                    f"{crl}: the list of the CA {name} is older than the one in use; {_IF_INTENDED}"
                )

    def _cas_with_valid_crl(self, ca: Path, crl: Path) -> list[str]:
        """Return the name of each CA with a valid CRL, once for each of its keys and CRL scopes."""
        return [
            fact.authority
            for fact in read_ca_facts(ca, crl)
            if isinstance(fact, TrustPeriods) and fact.is_for_crls
            if any(begins <= self._now < ends for begins, ends in fact.periods)
        ]

    def _check_issuer(self, issuer: Path) -> None:
        """Refuse a new `issuer_file` that cannot sign, or is worse than the one in use."""
        Issuer(self._with_new_content(issuer))
        # The file holds both the certificate and its key.
        self._check_pair(issuer, issuer, serves=False)

    def _check_cluster_tls(self, options: Mapping[str, object], settings: Settings) -> None:
        """Check `cluster.tls` as a reload does, which needs files that can be opened by name."""
        with ExitStack() as stack:
            temporary_paths = {
                name: str(stack.enter_context(file_with(self._with_new_content(path).read_bytes())))
                for name, path in options.items()
                if isinstance(path, Path)
            }
            document = {"cluster": {"tls": {**options, **temporary_paths}}}
            fault = next(tls_faults.faults(document, Path(), node_name=settings.node.name), "")

        # Name the real files in the error. Go longest first, as one path may be another's prefix.
        for name in sorted(temporary_paths, key=lambda name: -len(temporary_paths[name])):
            fault = fault.replace(temporary_paths[name], str(options[name]))
        if fault:
            raise ValueError(fault)


def _fault_of(check: Callable[[], object]) -> str:
    """Run `check`, and return its error message; empty if it passes."""
    try:
        check()
    except (OSError, ValueError) as error:
        return str(error)
    except (*loading.MALFORMED, x509.InvalidVersion, UnsupportedAlgorithm):
        return "the file is damaged; copy it again"
    return ""


def _may_issue(certificate: x509.Certificate) -> bool:
    return loading.is_authority(certificate) or loading.is_root(certificate)


def _intermediates(chain: Certificates) -> set[x509.Name]:
    """Return the subjects of the intermediate CAs in a chain."""
    return {subject_of(ca) for ca in chain[1:] if not loading.is_root(ca)}


def _loses_issuer(old_chain: Certificates, new_chain: Certificates) -> bool:
    """Return whether `new_chain` lacks its leaf's intermediate, although `old_chain` had one."""
    old_intermediates = _intermediates(old_chain)
    issuer = issuer_of(new_chain[0])
    if issuer in old_intermediates - _intermediates(new_chain):
        return True
    # Public CAs choose among several intermediates, so a renewal may need one that is new here.
    # An issuer above the old intermediates is one that clients have had to know already.
    old_anchors = set(map(issuer_of, old_chain)) - old_intermediates
    return (
        issuer_of(old_chain[0]) in old_intermediates
        and issuer not in old_anchors
        and certificate_advice.lacks_public_issuer(new_chain)
    )


def why_other_site(path: Path, old_content: bytes, new_content: bytes) -> str:
    """Return why the new content of a server's certificate is another site's; else empty."""
    old = loading.leaf_in(old_content)
    new = loading.leaf_in(new_content)
    if old is None or new is None or not _loses_all_names(old, new):
        return ""
    if loading.is_root(old) and not loading.is_root(new):
        return ""  # A real certificate replaces a self-signed placeholder.
    old_names = shortened_list(sorted(loading.served_names(old)))
    new_names = shortened_list(sorted(loading.served_names(new))) or "no name"
    return f"{path}: expected a certificate for {old_names}, but the new one is for {new_names}"


def _loses_all_names(old: x509.Certificate, new: x509.Certificate) -> bool:
    """Return whether `old` has names, and `new` shares none of them, not even by a wildcard."""

    def with_wildcards(names: set[str]) -> set[str]:
        return names | {f"*.{name.partition('.')[2]}" for name in names}

    old_names = set(map(str.lower, loading.served_names(old)))
    new_names = set(map(str.lower, loading.served_names(new)))
    return bool(old_names) and not (
        with_wildcards(old_names) & new_names or old_names & with_wildcards(new_names)
    )


def _adds_to(
    old: list[x509.CertificateRevocationList], new: list[x509.CertificateRevocationList]
) -> bool:
    """Return whether the `new` CRLs of a CA revoke more than its `old` ones, or are a renewal."""
    issued = max(crl.last_update_utc for crl in new)
    is_renewal = all(crl.last_update_utc < issued for crl in old)
    return is_renewal or not _revoked_serials(new) <= _revoked_serials(old)


def _revoked_serials(crls: list[x509.CertificateRevocationList]) -> set[int]:
    return {revoked.serial_number for crl in crls for revoked in crl}


def _latest_crl_dates(crl: Path) -> dict[tuple[str, str], datetime]:
    """Return when the latest CRLs in the file were issued, by the CA's name and a series.

    A CA has a series of complete and of delta CRLs for each of its keys and scopes, and a new CRL
    in one must not hide an older CRL in another. The series "" stands for all CRLs of the CA.
    """
    dates = {}
    for entry in sorted(loading.read_crls(crl), key=lambda entry: entry.last_update_utc):
        key_id = loading.extension(entry, x509.AuthorityKeyIdentifier)
        scope = loading.extension(entry, x509.IssuingDistributionPoint)
        is_delta = loading.extension(entry, x509.DeltaCRLIndicator) is not None
        for series in ("", repr((key_id, scope, is_delta))):
            dates[entry.issuer.rfc4514_string(), series] = entry.last_update_utc
    return dates
