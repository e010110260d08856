"""Warnings about certificates with which a node starts, but which its peers will refuse.

An example is a chain without its intermediate CA. These are not errors, because only the peers know
what they trust. `dates` warns about a certificate's own expiry.
"""

import functools
import shlex
import ssl
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.x509.oid import AuthorityInformationAccessOID

from meshlb.config.certificates.dates import utc_now
from meshlb.config.certificates.loading import (
    Authorities,
    Certificates,
    extension,
    is_authority,
    is_for_servers,
    is_issued_by,
    is_root,
    issuer_of,
    key_type_of,
    read_certificates,
    served_names,
    subject_of,
    usable_until,
)
from meshlb.config.schema import Settings
from meshlb.core.protocols.tls.certificate_choice import KEY_TYPES


def warnings(settings: Settings, *, with_guesses: bool) -> Iterator[str]:
    """Yield a line for each such file; those that cannot be read are left out.

    Args:
        with_guesses: whether to warn of a chain that is complete only if its issuer is the root of
            a private CA, which the files do not tell.
    """
    tables = [each.tls for each in settings.listeners if each.tls is not None]
    trusted: list[x509.Certificate] = []
    for path in _files_of_authorities(settings):
        with suppress(ValueError):
            authorities = Authorities(path)
            trusted += filter(is_root, authorities.certificates)
            yield from _without_root(path, authorities)
    for path in dict.fromkeys(pair.cert for tls in tables for pair in tls.pairs):
        with suppress(ValueError):
            own, *others = read_certificates(path)
            yield from _unusable(path, own)
            if usable_until([own, *others]) < utc_now() < own.not_valid_after_utc:
                issuer = issuer_of(own).rfc4514_string()
                yield f"{path}: the certificate of {issuer} has expired; get the CA's current one"
            if (with_guesses or _issuer_url(own)) and _lacks_issuer(own, [*others, *trusted]):
                yield _missing_issuer(path, own)


def _files_of_authorities(settings: Settings) -> list[Path]:
    named = [each.tls.client_ca for each in settings.listeners if each.tls is not None]
    named += [each.tls.ca for each in settings.pools.values() if each.tls is not None]
    if settings.cluster is not None and settings.cluster.tls is not None:
        named.append(settings.cluster.tls.ca)
    return list(dict.fromkeys(filter(None, named)))


def _without_root(path: Path, authorities: Authorities) -> Iterator[str]:
    """Find intermediate CAs that OpenSSL does not trust; see `Authorities.load`."""
    subjects = set(map(subject_of, authorities.certificates))
    roots = {subject_of(each) for each in authorities.certificates if is_root(each)}
    for each in authorities.certificates if roots else ():
        if is_authority(each) and subject_of(each) not in roots and issuer_of(each) not in subjects:
            yield (
                f"{path}: certificates from {subject_of(each).rfc4514_string()} are refused,"
                f" because the file has other roots, but not {issuer_of(each).rfc4514_string()};"
                " append that certificate"
            )


def _unusable(path: Path, own: x509.Certificate) -> Iterator[str]:
    if key_type_of(own) not in KEY_TYPES:
        yield (
            f"{path}: clients expect an RSA key, or ECDSA with P-256 or P-384, but this one is"
            f" {key_type_of(own)}; get a certificate for a new key"
        )
    if not is_for_servers(own):
        yield f"{path}: lacks the extended key usage serverAuth; get a certificate for a server"
    if not served_names(own) and not is_root(own):
        yield (
            f"{path}: has no alternative names (SAN), so browsers refuse it; have it issued again"
            " with the host names"
        )


def _lacks_issuer(own: x509.Certificate, known: Certificates) -> bool:
    """Return whether the issuer is neither among `known` nor a CA of this machine."""
    if is_root(own) or any(is_issued_by(own, each) for each in known):
        return False
    name = issuer_of(own).public_bytes()
    return not any(name in der for der in _system_authorities())


@functools.cache
def _system_authorities() -> list[bytes]:
    return ssl.create_default_context().get_ca_certs(binary_form=True)


def _missing_issuer(path: Path, own: x509.Certificate) -> str:
    file = shlex.quote(str(path))
    url = _issuer_url(own)
    issuer = issuer_of(own).rfc4514_string()
    lacks = f"{path}: expected the whole chain, but the certificate of {issuer} is missing"
    if url:
        fetch = f"curl -fsS {shlex.quote(url)} | openssl x509"
        cause = f"{lacks}, and many clients refuse that;"
    else:
        fetch = "openssl x509 -in INTERMEDIATE"
        cause = f"{lacks}; unless that is a root CA which clients trust, add the intermediate one:"
    whole = shlex.quote(f"{path}-fullchain.pem")
    return f"{cause} run `(openssl x509 -in {file}; {fetch}) > {whole}`, and use that file"


def _issuer_url(certificate: x509.Certificate) -> str:
    """Return where the CA publishes its certificate, as all public CAs do; or an empty text."""
    for access in extension(certificate, x509.AuthorityInformationAccess) or ():
        url = access.access_location.value
        is_issuer = access.access_method == AuthorityInformationAccessOID.CA_ISSUERS
        if is_issuer and isinstance(url, str) and url.startswith(("http://", "https://")):
            return url
    return ""
