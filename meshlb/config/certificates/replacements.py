"""Decides which replaced certificates, CAs and revocation lists a node may use without a reload.

Suppose a renewal tool has written a new certificate, but not yet its key. No operator has said that
the files are complete, so the rules are stricter than for a reload: each new file is also compared
with the one in use. The caller passes in the contents and the time.

A certificate that becomes valid later is used within 40 s of that. If a file of revocation lists is
held back, new revocations by its other CAs apply all the same.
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

from meshlb.config.certificates import loading, tls_faults
from meshlb.config.certificates.dates import Lifetime
from meshlb.config.certificates.issuer import Issuer
from meshlb.config.certificates.loading import Authorities, Certificates, issuer_of, subject_of
from meshlb.config.certificates.tls_policy import trial_context
from meshlb.config.certificates.trust import TrustPeriods
from meshlb.config.certificates.trust_reading import read_trust
from meshlb.config.kept_files import kept_path, tables_of
from meshlb.config.schema import PoolTlsSettings, Settings
from meshlb.files.memory_files import file_with

_IF_INTENDED = "if that is intended, run `meshlb reload`"

_is_cut_marker = re.compile(rb"-{1,5}|-----B[A-Z0-9 #]*-{0,4}").fullmatch

_Check = tuple[tuple[Path, ...], Callable[[], object]]
"""Files, and a function that raises `ValueError` if their replacements have to be refused."""


class Replacements:
    """The new contents of some files, which `judge` sorts out.

    Attributes:
        accepted: the contents that have not been refused, and the usable part of refused lists.
        refused: why each of the other files cannot be used as it is.
        former_roots: the names of root CAs that may have been removed, now or earlier.
    """

    def __init__(
        self,
        contents: Mapping[Path, bytes],
        *,
        renamed: Collection[Path],
        now: datetime,
        former_roots: Collection[str] = (),
    ) -> None:
        """Take the new `contents`. The `renamed` files arrived atomically, so they are complete."""
        self.accepted = dict(contents)
        self.refused: dict[Path, str] = {}
        self.former_roots = set(former_roots)
        self._contents = contents
        self._renamed = renamed
        self._now = now

    def judge(self, settings: Settings) -> None:
        """Move unusable files from `accepted` to `refused`; `settings` has the contents in use."""
        checks = list(self._checks(settings))
        count = 0
        while count != len(self.accepted):  # Tables may share a file that one of them refuses.
            count = len(self.accepted)
            for files, check in checks:
                if (changed := self.accepted.keys() & files) and (fault := _fault_of(check)):
                    for path in changed:
                        del self.accepted[path]
                        self.refused[path] = fault
        if len(self.refused) > 1:  # A good file may have been refused along with a bad one.
            for group in dict.fromkeys(frozenset(self.refused.keys() & it) for it, _ in checks):
                self._try_alone(self.refused.keys() & group, checks)
        for table in tables_of(settings):
            if (crl := getattr(table, "client_crl", None)) and crl in self.refused:
                _fault_of(partial(self._take_revocations, crl, checks))

    def _take_revocations(self, crl: Path, checks: list[_Check]) -> None:
        """From a refused CRL file, accept each CA's lists if they are valid and add revocations."""
        offered = loading.intact_lists_in(self._contents[crl])
        for issuer in dict.fromkeys(each.issuer for each in offered):
            in_use = loading.revocation_lists_in(self._new(crl))
            new = [each for each in offered if each.issuer == issuer]
            if _serials(new) <= _serials([each for each in in_use if each.issuer == issuer]):
                continue
            lists = [each for each in in_use if each.issuer != issuer] + new
            before = dict(self.accepted)
            self.accepted[Path(str(crl))] = b"".join(it.public_bytes(Encoding.PEM) for it in lists)
            if any(_fault_of(check) for files, check in checks if crl in files):
                self.accepted = before

    def _try_alone(self, group: set[Path], checks: list[_Check]) -> None:
        """Accept the refused files in `group` if they pass the checks on their own."""
        self.accepted |= {path: self._contents[path] for path in group}
        is_bad = any(_fault_of(check) for files, check in checks if group.intersection(files))
        for path in group:
            del (self.accepted if is_bad else self.refused)[path]

    def _checks(self, settings: Settings) -> Iterator[_Check]:
        for path in sorted(self.accepted):
            yield (path,), partial(self._check_end, path)
        for table in tables_of(settings):
            files = {name: path for name, path in vars(table).items() if isinstance(path, Path)}
            if (cert := files.get("cert")) and (key := files.get("key")):
                serves = not isinstance(table, PoolTlsSettings)
                yield (cert, key), partial(self._check_pair, cert, key, serves=serves)
            if ca := files.get("ca") or files.get("client_ca"):
                yield (ca,), partial(self._check_authorities, ca)
                if crl := files.get("client_crl"):
                    yield (ca, crl), partial(self._check_lists, ca, crl)
            if issuer := files.get("issuer_file"):
                yield (issuer,), partial(self._check_issuer, issuer)
        if settings.cluster is not None and (tls := settings.cluster.tls) is not None:
            yield (tls.cert, tls.key, tls.ca), partial(self._check_member, vars(tls), settings)

    def _new(self, path: Path) -> Path:
        return kept_path(path, self.accepted[path]) if path in self.accepted else path

    def _check_end(self, path: Path) -> None:
        """Refuse a file that ends within a BEGIN line, which parsers take for a comment."""
        content = self.accepted[path]
        if b"-----END " in content and _is_cut_marker(content.rpartition(b"\n")[2]):
            raise ValueError("the file is cut short; copy it again")

    def _check_pair(self, cert: Path, key: Path, *, serves: bool) -> None:
        trial = trial_context()
        loading.read_key(self._new(key))
        new = loading.load_certificate(trial, self._new(cert), self._new(key))
        old = loading.read_certificates(cert)
        # If neither is valid, nothing is lost, and this machine's clock may be wrong.
        if (fault := self._date_fault(cert, new)) and not self._date_fault(cert, old):
            raise ValueError(fault)
        before = _intermediates(old)
        after = _intermediates(new)
        may_be_cut = cert not in self._renamed and len(after) < len(before)
        if may_be_cut or issuer_of(new[0]) in before - after:
            raise ValueError(f"{cert}: the chain lacks an intermediate certificate; {_IF_INTENDED}")
        if serves and loading.is_for_servers(old[0]) and not loading.is_for_servers(new[0]):
            raise ValueError(f"{cert}: lacks the extended key usage serverAuth; reissue it")
        # A self-signed certificate is often a placeholder with any name.
        if serves and not loading.is_root(old[0]) and _loses_all_names(old[0], new[0]):
            raise ValueError(
                f"{cert}: has none of the names of the certificate in use; {_IF_INTENDED}"
            )

    def _date_fault(self, path: Path, chain: Certificates) -> str | None:
        begins = chain[0].not_valid_before_utc
        ends = loading.usable_until(chain)
        return Lifetime(path, begins, ends).fault(self._now)

    def _valid(self, ca: Path) -> Certificates:
        return [each for each in Authorities(ca).certificates if not self._date_fault(ca, [each])]

    def _check_authorities(self, ca: Path) -> None:
        """Refuse a bundle that may have lost a CA by accident: a truncated one can look valid."""
        Authorities(self._new(ca)).load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        old = self._valid(ca)
        new = self._valid(self._new(ca))
        roots = (each for each in old if loading.is_root(each) and each not in new)
        self.former_roots.update(subject_of(each).rfc4514_string() for each in roots)
        if any(map(_may_issue, old)) and not any(map(_may_issue, new)):
            raise ValueError(f"{ca}: has no CA certificate that is valid now; {_IF_INTENDED}")
        for lost in () if ca in self._renamed else [each for each in old if each not in new]:
            renewals = (each for each in new if subject_of(each) == subject_of(lost))
            if not any(loading.are_a_pair(each, lost) for each in renewals):
                raise ValueError(
                    f"{ca}: lacks the CA {subject_of(lost).rfc4514_string()}, and may be"
                    " half-written; to remove a CA, replace the file by a rename, or run"
                    " `meshlb reload`"
                )

    def _check_lists(self, ca: Path, crl: Path) -> None:
        new_ca = self._new(ca)
        new_crl = self._new(crl)
        Authorities(new_ca, revoked=new_crl).load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        before = self._covered(ca, crl)
        after = self._covered(new_ca, new_crl)
        staying = self._valid(new_ca)
        names = {subject_of(each).rfc4514_string() for each in staying}
        if set(self._valid(ca)) <= set(staying):
            lacking = {name for name in before if after.count(name) < before.count(name)}
            lacking -= self.former_roots - names
        else:  # The lists of a CA and of its intermediates may go with it.
            needed = names if names.isdisjoint(after) else names.intersection(before)
            lacking = needed.difference(after)
        if lacking:
            raise ValueError(
                f"{crl}: lacks a valid revocation list of the CA {min(lacking)}, whose clients"
                f" would be refused; put its current list into the file, or {_IF_INTENDED}"
            )
        in_use = _latest_lists(crl)
        for name, issued in _latest_lists(new_crl).items():
            if issued < in_use.get(name, issued) <= self._now:
                raise ValueError(
                    f"{crl}: the list of the CA {name} is older than the one in use; {_IF_INTENDED}"
                )

    def _covered(self, ca: Path, crl: Path) -> list[str]:
        """Return the name of a CA for each of its keys and scopes that has a valid list."""
        return [
            fact.authority
            for fact in read_trust(ca, crl)
            if isinstance(fact, TrustPeriods) and fact.of_lists
            if any(begins <= self._now < ends for begins, ends in fact.periods)
        ]

    def _check_issuer(self, issuer: Path) -> None:
        Issuer(self._new(issuer))
        self._check_pair(issuer, issuer, serves=False)

    def _check_member(self, options: Mapping[str, object], settings: Settings) -> None:
        """Check `cluster.tls` as a reload does, which needs files that can be opened by name."""
        with ExitStack() as files:
            copies = {
                name: str(files.enter_context(file_with(self._new(path).read_bytes())))
                for name, path in options.items()
                if isinstance(path, Path)
            }
            document = {"cluster": {"tls": {**options, **copies}}}
            fault = next(tls_faults.faults(document, Path(), node_name=settings.node.name), "")
        for name in sorted(copies, key=lambda name: -len(copies[name])):
            fault = fault.replace(copies[name], str(options[name]))
        if fault:
            raise ValueError(fault)


def _fault_of(check: Callable[[], object]) -> str:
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
    return {subject_of(each) for each in chain[1:] if not loading.is_root(each)}


def _loses_all_names(old: x509.Certificate, new: x509.Certificate) -> bool:
    def with_wildcards(names: set[str]) -> set[str]:
        return names | {f"*.{name.partition('.')[2]}" for name in names}

    before, after = (set(map(str.lower, loading.served_names(each))) for each in (old, new))
    return bool(before) and not (with_wildcards(before) & after or before & with_wildcards(after))


def _serials(lists: list[x509.CertificateRevocationList]) -> set[int]:
    return {revoked.serial_number for each in lists for revoked in each}


def _latest_lists(crl: Path) -> dict[str, datetime]:
    """Return when the latest list of each CA was issued."""
    lists = sorted(loading.revocation_lists_in(crl), key=lambda each: each.last_update_utc)
    return {each.issuer.rfc4514_string(): each.last_update_utc for each in lists}
