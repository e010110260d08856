"""Finds the dates of CAs and revocation lists, and the lists that OpenSSL cannot use.

It checks those conditions of RFC 5280 6.3.3 that need only the files. A list of an unknown CA is
not a mistake, because clients may send that CA as an intermediate.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes

from meshlb.config.certificates.loading import (
    MALFORMED,
    Authorities,
    Certificates,
    extension,
    is_authority,
    is_root,
    issuer_of,
    read_certificates,
    revocation_lists_in,
    subject_of,
)
from meshlb.config.certificates.trust import Period, TrustFact, TrustPeriods, TrustWarning

_List = x509.CertificateRevocationList

AUTHORITIES_MAX: Final = 50
"""The most CAs of a file whose dates are watched. A larger one is a bundle of public CAs, of which
some have always expired."""

_NEVER: Final = datetime.max.replace(tzinfo=UTC)
_MAY_BE_CRITICAL: Final = (
    x509.AuthorityKeyIdentifier,
    x509.DeltaCRLIndicator,
    x509.IssuingDistributionPoint,
)
_GET_LIST: Final = "put the CA's complete and current list into the file, and reload"


def read_trust(ca: Path, crl: Path | None) -> list[TrustFact]:
    """Return the facts about a file of CAs and its lists; none if one cannot be read."""
    try:
        certificates = Authorities(ca).certificates
        lists = [] if crl is None else revocation_lists_in(crl)
    except ValueError:
        return []
    authorities = [each for each in certificates if is_authority(each) or is_root(each)]
    periods: dict[str, list[Period]] = {}
    for each in authorities:
        period = each.not_valid_before_utc, each.not_valid_after_utc
        periods.setdefault(subject_of(each).rfc4514_string(), []).append(period)
    found: list[TrustFact] = [
        TrustPeriods(ca, name, each, of_lists=False, is_needed=len(periods) == 1)
        for name, each in periods.items()
        if len(periods) <= AUTHORITIES_MAX
    ]
    if crl is not None:
        try:
            found += _of_lists(crl, lists, authorities)
        except MALFORMED:
            what = "revocation lists cannot be checked, because one is malformed"
            found.append(TrustWarning(crl, what, _GET_LIST, is_error=False))
    return found


def read_issuers(cert: Path) -> list[TrustFact]:
    """Return the dates of the CAs in a chain file (see `issuers_of`); none if it is unreadable."""
    try:
        return issuers_of(cert, read_certificates(cert))
    except ValueError:
        return []


def issuers_of(path: Path, chain: Certificates) -> list[TrustFact]:
    """Return the dates of the CAs in `chain` that expire before its first certificate.

    Only the direct issuer is surely needed: peers skip a cross-signature if they have a root.
    """
    own, *others = chain
    periods: dict[x509.Name, list[Period]] = {}
    for each in others:
        period = each.not_valid_before_utc, each.not_valid_after_utc
        periods.setdefault(subject_of(each), []).append(period)
    direct = {subject_of(each) for each in others if not is_root(each)} & {issuer_of(own)}
    return [
        TrustPeriods(path, name.rfc4514_string(), known, of_lists=False, is_needed=name in direct)
        for name, known in periods.items()
        if (ends := max(end for _, end in known)) < own.not_valid_after_utc
        and (name in direct or ends > own.not_valid_before_utc)
    ]


def _of_lists(path: Path, lists: Sequence[_List], authorities: Certificates) -> Iterator[TrustFact]:
    periods: dict[tuple[str, frozenset[x509.Certificate], object], list[Period]] = {}
    for each in lists:
        name = each.issuer.rfc4514_string()
        named = [ca for ca in authorities if _folded(subject_of(ca)) == _folded(each.issuer)]
        signers = [ca for ca in named if _has_signed(ca, each)]
        if fault := _fault_of_signers(named, signers) or _fault_of_extensions(each):
            what = f"revocation list of the CA {name} {fault}"
            yield TrustWarning(path, what, _GET_LIST, is_error=False)
        elif extension(each, x509.DeltaCRLIndicator) is None:
            scope = repr(extension(each, x509.IssuingDistributionPoint))
            period = each.last_update_utc, each.next_update_utc or _NEVER
            periods.setdefault((name, frozenset(signers), scope), []).append(period)
    for (name, *_), known in periods.items():
        yield TrustPeriods(path, name, known, of_lists=True, is_needed=True)
    covered = {ca for _, cas, _ in periods for ca in cas}
    lacking = [subject_of(ca).rfc4514_string() for ca in authorities if ca not in covered]
    # Issuers include intermediates that only clients send, which may have just a delta list.
    issuers = {each.issuer.rfc4514_string() for each in lists}
    for name in sorted(issuers.difference(name for name, *_ in periods).union(lacking)):
        what = f"CA {name} has no complete revocation list that can be used"
        remedy = f"certificates from this CA are refused: {_GET_LIST}"
        yield TrustWarning(path, what, remedy, is_error=not covered)
    scopes = (extension(each, x509.IssuingDistributionPoint) for each in lists)
    if all(scope is not None and scope.only_contains_ca_certs for scope in scopes):
        what = "revocation lists are only for CAs, so all clients are refused"
        yield TrustWarning(path, what, _GET_LIST, is_error=True)


def _folded(name: x509.Name) -> list[str]:
    """Return a name as OpenSSL compares it."""
    return name.rfc4514_string().lower().split()


def _has_signed(authority: x509.Certificate, revocations: _List) -> bool:
    """Return whether the signature is right, or of a kind that only OpenSSL can verify."""
    try:
        is_old = isinstance(revocations.signature_hash_algorithm, hashes.SHA1 | hashes.MD5)
        key = authority.public_key()
        return is_old or revocations.is_signature_valid(key)  # type: ignore[arg-type]  # it raises
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return True


def _fault_of_signers(named: Certificates, signers: Certificates) -> str:
    if named and not signers:
        return "has a signature that does not match the key in `client_ca`"
    usages = [extension(each, x509.KeyUsage) for each in signers]
    if usages and not any(usage is None or usage.crl_sign for usage in usages):
        return "cannot be used, because the CA's certificate lacks the key usage cRLSign"
    return ""


def _fault_of_extensions(revocations: _List) -> str:
    for each in revocations.extensions:
        if each.critical and not isinstance(each.value, _MAY_BE_CRITICAL):
            return f"has the unsupported critical extension {each.oid.dotted_string}"
    scope = extension(revocations, x509.IssuingDistributionPoint)
    if scope is not None and scope.indirect_crl:
        return "is an indirect list, which is not supported"
    if scope is not None and (scope.only_some_reasons or scope.only_contains_attribute_certs):
        return "covers only some reasons or attribute certificates, which is not supported"
    return ""
