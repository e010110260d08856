"""Checks the settings of ACME's DNS-01 challenge, reads its TSIG key, and names its TXT record."""

import re
from base64 import urlsafe_b64encode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.config import paths
from meshlb.config.values.kinds import DELEGATED_NAME, DNS_NAME
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.text.saved_files import text_of

TSIG_ALGORITHMS: Final = ("hmac-sha256", "hmac-sha384", "hmac-sha512", "hmac-sha224", "hmac-sha1")
"""The algorithms of TSIG keys; RFC 8945 forbids MD5."""

KEY_FILE_BYTES_MAX: Final = 64 << 10
"""How much of a key file is read; a key takes a hundred bytes, and the rest is for comments."""

# Splits BIND's syntax into (quoted text, bare word) pairs. Comments match with both parts empty.
_tokenize = re.compile(
    r'"([^"\n]*)"|(?:#|//)[^\n]*|/\*.*?(?:\*/|\Z)|([^\s{};"]+)', re.DOTALL
).findall
_is_base64 = re.compile(r"(?:[A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2,4}={0,2}").fullmatch


class TsigKey(NamedTuple):
    """A key that signs DNS updates (RFC 8945); the secret is in base64."""

    name: str
    algorithm: str
    secret: str


def record_name(host: str, alias: str | None) -> str:
    """Return the name of the TXT record that proves control of `host` (RFC 8555 8.4).

    With the option `alias`, the records of all hosts are published under that name instead.
    """
    return alias or f"_acme-challenge.{host.removeprefix('*.')}"


def record_text(digest: bytes) -> str:
    """Return the value of the TXT record, from the digest of the key authorization."""
    return urlsafe_b64encode(digest).decode().rstrip("=")


def read_tsig_key(path: Path) -> TsigKey:
    """Return the key in a file that BIND's `tsig-keygen` has written.

    Raises:
        ValueError: the file cannot be read, or has other content, which the message never quotes.
    """
    try:
        with path.open("rb") as file:
            tokens = _tokenize(text_of(path, file.read(KEY_FILE_BYTES_MAX)))
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror or error}") from None

    # BIND allows `algorithm` and `secret` in either order.
    match [quoted or bare for quoted, bare in tokens if quoted or bare]:
        case ["key", name, "algorithm", algorithm, "secret", secret] | [
            "key",
            name,
            "secret",
            secret,
            "algorithm",
            algorithm,
        ] if DNS_NAME.fullmatch(name):
            secret = secret.replace(" ", "")
        case _:
            raise ValueError(
                f"{path}: expected one key as `tsig-keygen` writes it:"
                ' key "NAME" { algorithm hmac-sha256; secret "BASE64"; };'
            )

    if algorithm.lower() not in TSIG_ALGORITHMS:
        raise ValueError(f"{path}: expected one of the algorithms {', '.join(TSIG_ALGORITHMS)}")
    if len(secret) % 4 or not _is_base64(secret):
        raise ValueError(f"{path}: expected a secret in base64")
    return TsigKey(name, algorithm.lower(), secret)


def faults(
    document: Mapping[str, Any], acme: Mapping[str, Any], shown: str, directory: Path
) -> Iterator[str]:
    """Yield the configuration errors that concern the DNS-01 challenge of one `acme` table.

    Args:
        document: the whole parsed file, whose values may still have wrong types.
        acme: the table to check.
        shown: its option path as errors print it, such as `listener[0].tls.acme`.
        directory: the directory at which relative paths start.
    """
    # `paths.texts` yields the strings in a value of any type.
    names = [*paths.texts(acme.get("names"))]
    dns = acme.get("dns")
    if dns is None:
        remedy = 'add `dns = { by = "nodes" }`, or with "rfc2136" or "command"'
        if acme.get("challenge") == "dns-01":
            yield f'{shown}.challenge = "dns-01": requires the table `dns`; {remedy}'
        elif any(name.startswith("*.") for name in names):
            yield f"{shown}.names: a wildcard requires the DNS challenge; {remedy}"
    if not isinstance(dns, Mapping):
        return  # The table is missing, or the schema reports its wrong type.
    if acme.get("challenge", "dns-01") != "dns-01":
        yield f'{shown}.challenge: expected "dns-01" with the table `dns`; remove one of them'
    for name in names:
        if as_ip(name) is not None:
            yield f"{shown}.names: DNS cannot prove control of the address {name}; remove it"

    # The option `by` says who publishes the TXT record: the nodes' own name server, another one
    # through a dynamic update (RFC 2136), or a command.
    publisher = dns.get("by")
    for option in ("server", "key_file"):
        if publisher == "rfc2136" and option not in dns:
            yield f'{shown}.dns.{option}: required with `by = "rfc2136"`'
        elif publisher in ("nodes", "command") and option in dns:
            yield f'{shown}.dns.{option}: has no effect without `by = "rfc2136"`; remove it'
    if publisher == "rfc2136" and isinstance(dns.get("key_file"), str):
        try:
            read_tsig_key(directory / dns["key_file"])
        except ValueError as error:
            yield f"{shown}.dns.key_file: {error}"

    if publisher == "nodes":
        for option in sorted(dns.keys() & {"nameservers", "propagation_timeout"}):
            yield f'{shown}.dns.{option}: has no effect with `by = "nodes"`; remove it'
        # The nodes' own name server can publish a record only in a zone that `[dns]` serves.
        zones = _canonical_names([raw for _, raw in paths.find(document, "dns.names")])
        hosts = _canonical_names([name.removeprefix("*.") for name in names])
        records = _canonical_names(dns.get("alias")) or [record_name(host, None) for host in hosts]
        for record in records:
            if not any(f".{record}".endswith(f".{zone}") for zone in zones):
                yield (
                    f'{shown}.dns: the nodes do not answer for "{record}"; add it to `names` in'
                    " [dns], and delegate it to them"
                )


def _canonical_names(raw: object) -> list[str]:
    """Return the DNS names in an option's value in canonical form, without duplicates.

    Invalid names are skipped, because the schema reports them.
    """
    unique_names: dict[str, None] = {}
    for name in paths.texts(raw):
        with suppress(ValueError):
            unique_names[DELEGATED_NAME.read(name, Path())] = None
    return [*unique_names]
