"""Warns about certificates that a node can start with, but that its peers will refuse.

An example is a chain without its intermediate CA. These are warnings and not errors, because only
the peers know what they trust. `dates` warns about the expiry of the leaf certificate itself.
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
    """Yield a warning for each problem in the CA files and in the listeners' certificates.

    Files that cannot be read are skipped.

    Args:
        with_guesses: whether to warn about a missing issuer even if the chain may be complete.
            That is so if the issuer is the root of a private CA, which the files do not reveal.
    """
    tls_tables = [listener.tls for listener in settings.listeners if listener.tls is not None]
    trusted_roots: list[x509.Certificate] = []
    for path in _ca_files(settings):
        with suppress(ValueError):
            authorities = Authorities(path)
            trusted_roots += filter(is_root, authorities.certificates)
            yield from _missing_root_warnings(path, authorities)

    # `tls.pairs` are the listener's certificate files, each with its key file.
    for path in dict.fromkeys(pair.cert for tls in tls_tables for pair in tls.pairs):
        with suppress(ValueError):
            leaf, *chain_cas = read_certificates(path)
            yield from _leaf_warnings(path, leaf)
            # The leaf has not expired yet, but the intermediate that issued it has.
            if usable_until([leaf, *chain_cas]) < utc_now() < leaf.not_valid_after_utc:
                issuer = issuer_of(leaf).rfc4514_string()
                yield f"{path}: the certificate of {issuer} has expired; get the CA's current one"
            # An issuer URL suggests a public CA, so a missing issuer is then more than a guess.
            checks_issuer = with_guesses or _issuer_url(leaf)
            if checks_issuer and _lacks_issuer(leaf, [*chain_cas, *trusted_roots]):
                yield _missing_issuer_warning(path, leaf)


def _ca_files(settings: Settings) -> list[Path]:
    """Return the files of trusted CAs that the configuration names, without duplicates."""
    listener_tls = [listener.tls for listener in settings.listeners if listener.tls is not None]
    port_tls = [port.tls for port in (settings.admin, settings.redis) if port is not None]

    client_checks = [
        *listener_tls,
        *(host for tls in listener_tls for host in tls.hosts),
        *port_tls,
    ]
    ca_files = [check.client_ca for check in client_checks if check is not None]
    https_clients = [*(tls.acme for tls in listener_tls), settings.webhook, settings.kubernetes]
    ca_files += [client.ca_file for client in https_clients if client is not None]
    ca_files += [pool.tls.ca for pool in settings.pools.values() if pool.tls is not None]
    if settings.cluster is not None and settings.cluster.tls is not None:
        ca_files.append(settings.cluster.tls.ca)
    return list(dict.fromkeys(filter(None, ca_files)))


def _missing_root_warnings(path: Path, authorities: Authorities) -> Iterator[str]:
    """Warn about intermediate CAs whose issuer is missing from a file that has other roots.

    OpenSSL does not trust such a CA. Only for a file without any root does meshlb let a chain end
    at an intermediate.
    """
    subjects = set(map(subject_of, authorities.certificates))
    root_subjects = {subject_of(ca) for ca in authorities.certificates if is_root(ca)}
    if not root_subjects:
        return
    for ca in authorities.certificates:
        if (
            is_authority(ca)
            and subject_of(ca) not in root_subjects
            and issuer_of(ca) not in subjects
        ):
            yield (
                f"{path}: certificates from {subject_of(ca).rfc4514_string()} are refused,"
                f" because the file has other roots, but not {issuer_of(ca).rfc4514_string()};"
                " append that certificate"
            )


def _leaf_warnings(path: Path, leaf: x509.Certificate) -> Iterator[str]:
    """Warn about a key type, key usage or lack of names for which clients refuse a certificate."""
    if key_type_of(leaf) not in KEY_TYPES:
        yield (
            f"{path}: clients expect an RSA key, or ECDSA with P-256 or P-384, but this one is"
            f" {key_type_of(leaf)}; get a certificate for a new key"
        )
    if not is_for_servers(leaf):
        yield f"{path}: lacks the extended key usage serverAuth; get a certificate for a server"
    if not served_names(leaf) and not is_root(leaf):
        yield (
            f"{path}: has no alternative names (SAN), so browsers refuse it; have it issued again"
            " with the host names"
        )


def lacks_public_issuer(chain: Certificates) -> bool:
    """Return whether `chain` lacks the issuer of its leaf, and that issuer seems to be public."""
    leaf, *chain_cas = chain
    return bool(_issuer_url(leaf)) and _lacks_issuer(leaf, chain_cas)


def _lacks_issuer(leaf: x509.Certificate, known_cas: Certificates) -> bool:
    """Return whether the issuer of `leaf` is neither in `known_cas` nor a CA of the system."""
    if is_root(leaf) or any(is_issued_by(leaf, ca) for ca in known_cas):
        return False
    issuer_der = issuer_of(leaf).public_bytes()
    # This searches each system CA's DER for the encoded name, without parsing the certificate.
    return not any(issuer_der in der for der in _system_cas_der())


@functools.cache
def _system_cas_der() -> list[bytes]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_default_certs()
    return context.get_ca_certs(binary_form=True)


def _missing_issuer_warning(path: Path, leaf: x509.Certificate) -> str:
    """Return the warning about a missing issuer, with a command that completes the chain."""
    quoted_path = shlex.quote(str(path))
    url = _issuer_url(leaf)
    issuer = issuer_of(leaf).rfc4514_string()
    problem = f"{path}: expected the whole chain, but the certificate of {issuer} is missing"
    if url:
        print_issuer = f"curl -fsS {shlex.quote(url)} | openssl x509"
        cause = f"{problem}, and many clients refuse that;"
    else:
        print_issuer = "openssl x509 -in INTERMEDIATE"
        cause = (
            f"{problem}; unless that is a root CA which clients trust, add the intermediate one:"
        )
    full_chain_file = shlex.quote(f"{path}-fullchain.pem")
    return (
        f"{cause} run `(openssl x509 -in {quoted_path}; {print_issuer}) > {full_chain_file}`,"
        " and use that file"
    )


def _issuer_url(certificate: x509.Certificate) -> str:
    """Return the URL of the issuer's certificate, which all public CAs state; empty if none."""
    for access in extension(certificate, x509.AuthorityInformationAccess) or ():
        url = access.access_location.value
        is_issuer = access.access_method == AuthorityInformationAccessOID.CA_ISSUERS
        if is_issuer and isinstance(url, str) and url.startswith(("http://", "https://")):
            return url
    return ""
