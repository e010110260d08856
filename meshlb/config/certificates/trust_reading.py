"""Reads the validity periods of CAs and CRLs, and finds the CRLs that OpenSSL cannot use.

`trust` turns the results into warnings. This module checks those conditions of RFC 5280 6.3.3 that
need only the files. A CRL of a CA that is not in the CA file is not a mistake, because clients may
send that CA as an intermediate.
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
    by_authority,
    extension,
    intermediates_of_leaf,
    is_authority,
    is_root,
    read_certificates,
    read_crls,
    subject_of,
)
from meshlb.config.certificates.trust import Period, TrustFact, TrustPeriods, TrustWarning

_Crl = x509.CertificateRevocationList

WATCHED_CAS_MAX: Final = 50
"""The most CAs that a file may have for their dates to be watched.

A larger file is a bundle of public CAs, some of which have always expired.
"""

_NEVER: Final = datetime.max.replace(tzinfo=UTC)
_SUPPORTED_CRITICAL_EXTENSIONS: Final = (
    x509.AuthorityKeyIdentifier,
    x509.DeltaCRLIndicator,
    x509.IssuingDistributionPoint,
)
_CRL_REMEDY: Final = "put the CA's complete and current list into the file, and reload"


def read_ca_facts(ca: Path, crl: Path | None) -> list[TrustFact]:
    """Return the dates and defects in the CA file `ca` and in its CRL file `crl`, if it has one.

    The list is empty if either file cannot be read.
    """
    try:
        certificates = Authorities(ca).certificates
        crls = [] if crl is None else read_crls(crl)
    except ValueError:
        return []

    authorities = [cert for cert in certificates if is_authority(cert) or is_root(cert)]
    groups = by_authority(authorities)
    # A file's only CA is certainly needed. Among several, an expired one may be a leftover.
    facts: list[TrustFact] = [
        _periods_of(ca, renewals, is_needed=len(groups) == 1)
        for renewals in groups
        if len(groups) <= WATCHED_CAS_MAX
    ]

    if crl is not None:
        try:
            facts += _crl_facts(crl, crls, authorities)
        except MALFORMED:
            what = "revocation lists cannot be checked, because one is malformed"
            facts.append(TrustWarning(crl, what, _CRL_REMEDY, is_error=False))
    return facts


def read_chain_facts(cert: Path) -> list[TrustFact]:
    """Return the dates of the CAs in a chain file (see `chain_facts`); none if it is unreadable."""
    try:
        return chain_facts(cert, read_certificates(cert))
    except ValueError:
        return []


def chain_facts(path: Path, chain: Certificates) -> list[TrustFact]:
    """Return the validity periods of the CAs in `chain` that expire before its leaf certificate.

    Only the intermediate that issued the leaf is certainly needed: peers skip a cross-signed
    certificate if they have a root.
    """
    leaf, *cas = chain
    needed = intermediates_of_leaf(chain)
    facts: list[TrustFact] = []
    for renewals in by_authority(cas):
        is_needed = any(ca in needed for ca in renewals)
        expiry = max(ca.not_valid_after_utc for ca in renewals)
        # Any other CA is ignored if it had already expired when the leaf became valid.
        if expiry < leaf.not_valid_after_utc and (is_needed or expiry > leaf.not_valid_before_utc):
            facts.append(_periods_of(path, renewals, is_needed=is_needed))
    return facts


def _periods_of(path: Path, renewals: Certificates, *, is_needed: bool) -> TrustPeriods:
    """Return the validity periods of one CA's certificates."""
    name = subject_of(renewals[0]).rfc4514_string()
    periods = [(ca.not_valid_before_utc, ca.not_valid_after_utc) for ca in renewals]
    return TrustPeriods(path, name, periods, is_for_crls=False, is_needed=is_needed)


def _crl_facts(path: Path, crls: Sequence[_Crl], authorities: Certificates) -> Iterator[TrustFact]:
    """Yield the validity periods of the usable CRLs, and warnings about bad or missing ones."""
    # The key is the issuer's name, the CA certificates that signed the CRL, and the CRL's scope.
    periods: dict[tuple[str, frozenset[x509.Certificate], object], list[Period]] = {}
    for crl in crls:
        name = crl.issuer.rfc4514_string()
        named_cas = [
            ca
            for ca in authorities
            if _comparable_name(subject_of(ca)) == _comparable_name(crl.issuer)
        ]
        signers = [ca for ca in named_cas if _has_signed(ca, crl)]
        if fault := _fault_of_signers(named_cas, signers) or _fault_of_extensions(crl):
            what = f"revocation list of the CA {name} {fault}"
            yield TrustWarning(path, what, _CRL_REMEDY, is_error=False)
        elif extension(crl, x509.DeltaCRLIndicator) is None:  # A delta CRL alone covers no CA.
            scope = repr(extension(crl, x509.IssuingDistributionPoint))
            period = crl.last_update_utc, crl.next_update_utc or _NEVER
            periods.setdefault((name, frozenset(signers), scope), []).append(period)
    for (name, *_), crl_periods in periods.items():
        yield TrustPeriods(path, name, crl_periods, is_for_crls=True, is_needed=True)

    # Warn about each CA without a usable, complete CRL. It is an error if none of them has one.
    covered_cas = {ca for _, cas, _ in periods for ca in cas}
    uncovered = [subject_of(ca).rfc4514_string() for ca in authorities if ca not in covered_cas]
    # Issuers include intermediates that only clients send, which may have just a delta CRL.
    issuers = {crl.issuer.rfc4514_string() for crl in crls}
    for name in sorted(issuers.difference(name for name, *_ in periods).union(uncovered)):
        what = f"CA {name} has no complete revocation list that can be used"
        remedy = f"certificates from this CA are refused: {_CRL_REMEDY}"
        yield TrustWarning(path, what, remedy, is_error=not covered_cas)

    scopes = (extension(crl, x509.IssuingDistributionPoint) for crl in crls)
    if all(scope is not None and scope.only_contains_ca_certs for scope in scopes):
        what = "revocation lists are only for CAs, so all clients are refused"
        yield TrustWarning(path, what, _CRL_REMEDY, is_error=True)


def _comparable_name(name: x509.Name) -> list[str]:
    """Return a name without case and extra spaces, which OpenSSL ignores in comparisons."""
    return name.rfc4514_string().lower().split()


def _has_signed(authority: x509.Certificate, crl: _Crl) -> bool:
    """Return whether `authority` signed the CRL; True also if only OpenSSL could verify that."""
    try:
        is_legacy_hash = isinstance(crl.signature_hash_algorithm, hashes.SHA1 | hashes.MD5)
        key = authority.public_key()
        return is_legacy_hash or crl.is_signature_valid(key)  # type: ignore[arg-type]  # it raises
    except ValueError, TypeError, UnsupportedAlgorithm:
        return True


def _fault_of_signers(named_cas: Certificates, signers: Certificates) -> str:
    """Return why a CRL's signature makes it unusable; empty if it does not.

    `named_cas` are the CAs that have the name of the CRL's issuer, and `signers` are those of them
    whose key matches the signature.
    """
    if named_cas and not signers:
        return "has a signature that does not match the key in `client_ca`"
    usages = [extension(ca, x509.KeyUsage) for ca in signers]
    if usages and not any(usage is None or usage.crl_sign for usage in usages):
        return "cannot be used, because the CA's certificate lacks the key usage cRLSign"
    return ""


def _fault_of_extensions(crl: _Crl) -> str:
    """Return why a CRL's extensions make it unusable; empty if they do not."""
    for crl_extension in crl.extensions:
        if crl_extension.critical and not isinstance(
            crl_extension.value, _SUPPORTED_CRITICAL_EXTENSIONS
        ):
            return f"has the unsupported critical extension {crl_extension.oid.dotted_string}"
    scope = extension(crl, x509.IssuingDistributionPoint)
    if scope is not None and scope.indirect_crl:
        return "is an indirect list, which is not supported"
    if scope is not None and (scope.only_some_reasons or scope.only_contains_attribute_certs):
        return "covers only some reasons or attribute certificates, which is not supported"
    return ""
