"""Finds the configuration errors (faults) in all TLS tables, for `meshlb check` and for a node.

It covers `tls` of the cluster, of listeners, of pools and of the admin and Redis ports, and the
`sni` rules. Examples are a `key` that does not match its `cert`, and `client_crl` without
`client_ca`. The named files are read as a node would read them; no message shows a key. Expiry is
left to the warnings in `config.advice`.

The checks work on the parsed TOML, whose values may have any type. They skip values of the wrong
type, which the schema reports. An option path, such as `("listener", 0, "tls")`, says where a table
is, and `directory` is where relative file paths start. `paths.find` yields the option path and the
value of each match of a pattern, in which `*` is any key or index. `paths.show` formats an option
path, as in `listener[0].tls`.
"""

import ssl
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from meshlb.config import paths
from meshlb.config.certificates import dns_challenge
from meshlb.config.certificates.issuer import Issuer
from meshlb.config.certificates.loading import (
    Authorities,
    Certificates,
    are_a_pair,
    extension,
    is_authority,
    issuer_of,
    leads_to,
    load_certificate,
    read_certificates,
    read_key,
    read_revocation_lists,
    server_names,
    subject_of,
)
from meshlb.config.certificates.tls_policy import allowed_params, trial_context
from meshlb.config.paths import OptionPath
from meshlb.config.read_once import once
from meshlb.text.host_port import split_port

ACME_NAMES_MAX: Final = 100
"""The most names in one certificate; Let's Encrypt accepts no more."""

_MEMBER_KEY_USAGES: Final = {
    ExtendedKeyUsageOID.SERVER_AUTH: "serverAuth",
    ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth",
}
"""The extended key usages that a member needs, as it is both a server and a client to its peers."""

Document = Mapping[str, Any]


def faults(document: Document, directory: Path, *, node_name: str) -> Iterator[str]:
    """Yield a line for each TLS error in the parsed file, except for the dates of certificates."""
    for _, table in paths.find(document, "cluster.tls"):
        if isinstance(table, Mapping):
            yield from _cluster_faults(table, directory, node_name)
    for option_path, listener in paths.find(document, "listener.*"):
        if isinstance(listener, Mapping):
            yield from _listener_faults(option_path, listener, directory)
    for name in ("admin", "redis"):
        for option_path, table in paths.find(document, f"{name}.tls"):
            if isinstance(table, Mapping):
                yield from _admin_or_redis_faults(option_path, table, directory)

    yield from _acme_faults(document, directory)
    yield from _machine_policy_faults(document)
    yield from _duplicate_name_faults(document)
    yield from _unknown_sni_pool_faults(document)

    for option_path, table in paths.find(document, "pool.*.tls"):
        if isinstance(table, Mapping):
            yield from _optional_pair_faults(option_path, table, directory)
            yield from _read_file_option(_load_cas, (*option_path, "ca"), table, directory)
            if table.get("alt_names") and table.get("verify") is False:
                shown = paths.show(option_path, "alt_names")
                yield f"{shown}: needs a verified certificate; remove `verify = false`"
            pool_name = option_path[1]
            if (
                table.get("use_request_host")
                and document["pool"][pool_name].get("protocol") == "h2"
            ):
                shown = paths.show(option_path, "use_request_host")
                yield f'{shown}: not for `protocol = "h2"`; set `server_name` instead'

    for option_path, table in paths.find(document, "kubernetes"):
        if isinstance(table, Mapping):
            yield from _read_file_option(_load_cas, (*option_path, "ca_file"), table, directory)


# Tables ------------------------------------------------------------------------------------


def _machine_policy_faults(document: Document) -> Iterator[str]:
    """Yield an error for each `tls` table for which `openssl.cnf` allows no usable cipher."""
    for section in ("cluster", "admin", "redis", "listener.*", "pool.*"):
        for option_path, table in paths.find(document, f"{section}.tls"):
            if isinstance(table, Mapping):
                # Connections between members always use TLS 1.3.
                needs_1_3 = section == "cluster" or table.get("min_version") == "1.3"
                try:
                    allowed_params("1.3" if needs_1_3 else "1.2", is_server=section != "pool.*")
                except ValueError as error:
                    yield f"{paths.show(option_path)}: {error}"


def _cluster_faults(table: Mapping[str, Any], directory: Path, node_name: str) -> Iterator[str]:
    """Yield the errors in `[cluster.tls]`, including those for which members refuse the node."""
    option_path: OptionPath = ("cluster", "tls")
    chain = yield from _pair_faults(option_path, table, directory)
    authorities = yield from _read_file_option(_load_cas, (*option_path, "ca"), table, directory)
    for certificate in authorities or ():
        if not is_authority(certificate):
            subject = subject_of(certificate).rfc4514_string()
            path = directory / table["ca"]
            yield f"cluster.tls.ca: {path}: {subject} is not a CA certificate (no CA:TRUE)"
            authorities = None  # Do not verify the chain against this file below.
            break
    if not chain:
        return

    cert_option = f'cluster.tls.cert = "{table["cert"]}"'
    if authorities and not leads_to(chain, authorities):
        yield (
            f"{cert_option}: was not issued by any CA in {table['ca']}, but by"
            f" {issuer_of(chain[0]).rfc4514_string()}; if that is an intermediate CA, append its"
            f" certificate to {table['cert']}"
        )

    # A certificate without this extension may be used for any purpose.
    usage = extension(chain[0], x509.ExtendedKeyUsage)
    missing_usages = (
        []
        if usage is None
        else [name for oid, name in _MEMBER_KEY_USAGES.items() if oid not in usage]
    )
    if missing_usages:
        yield (
            f"{cert_option}: lacks the extended key usage {' and '.join(missing_usages)}; members"
            " need both serverAuth and clientAuth"
        )

    dns_names = server_names(chain[0])
    if table.get("verify_names", True) is True and node_name not in dns_names:
        yield (
            f"{cert_option}: does not name this node: expected the DNS name {node_name} among its"
            f" alternative names, but found {', '.join(dns_names) or 'none'}; reissue it, or set"
            " `verify_names = false`"
        )


def _listener_faults(
    option_path: OptionPath, listener: Mapping[str, Any], directory: Path
) -> Iterator[str]:
    """Yield the errors in one listener's `tls`, and in its use of `sni`."""
    protocol = listener.get("protocol", "http")
    tls = listener.get("tls")
    listener_path = paths.show(option_path)
    if listener.get("sni") and protocol == "http" and tls is None:
        yield (
            f'{listener_path}.sni: requires `protocol = "tcp"`, or "http" with `tls`, '
            "because it routes TLS connections that are passed through"
        )
    if not isinstance(tls, Mapping):
        return

    option_path = (*option_path, "tls")
    extra_certificates = tls.get("certificates")
    # A listener with `ingress` gets its certificates from Kubernetes Secrets.
    if not (
        extra_certificates
        or tls.keys() & {"cert", "key", "acme"}
        or listener.get("ingress") is True
    ):
        yield f"{paths.show(option_path)}: required: `cert` and `key`, or `certificates`, or `acme`"
    yield from _optional_pair_faults(option_path, tls, directory)
    for index, pair in enumerate(
        extra_certificates if isinstance(extra_certificates, list) else []
    ):
        if isinstance(pair, Mapping):
            yield from _optional_pair_faults((*option_path, "certificates", index), pair, directory)

    yield from _client_certificate_faults(option_path, tls, directory)
    if tls.get("hosts") and protocol != "http":
        yield (
            f'{paths.show(option_path, "hosts")}: only for `protocol = "http"`; '
            "set `client_ca` instead"
        )
    for host_path, host in paths.find(tls, "hosts.*"):
        if isinstance(host, Mapping):
            yield from _client_certificate_faults((*option_path, *host_path), host, directory)


def _admin_or_redis_faults(
    option_path: OptionPath, table: Mapping[str, Any], directory: Path
) -> Iterator[str]:
    """Yield the errors in the `tls` table of the admin API or the Redis port."""
    has_issuer = "issuer_file" in table
    has_pair = bool(table.keys() & {"cert", "key"})
    if has_issuer == has_pair:
        yield (
            f"{paths.show(option_path)}: expected either `cert` and `key`, or `issuer_file`, which"
            " `meshlb make-ca` writes"
        )
    if "names" in table and "issuer_file" not in table:
        yield (
            f"{paths.show(option_path, 'names')}: requires `issuer_file`; set that, or remove this"
        )
    yield from _read_file_option(Issuer, (*option_path, "issuer_file"), table, directory)
    yield from _optional_pair_faults(option_path, table, directory)
    yield from _client_certificate_faults(option_path, table, directory)


def _client_certificate_faults(
    option_path: OptionPath, table: Mapping[str, Any], directory: Path
) -> Iterator[str]:
    """Yield the errors in a table's options for client certificates."""
    yield from _read_file_option(_load_cas, (*option_path, "client_ca"), table, directory)
    yield from _read_file_option(
        read_revocation_lists, (*option_path, "client_crl"), table, directory
    )
    for option in ("client_crl", "client_verify", "client_verify_depth"):
        if option in table and "client_ca" not in table:
            yield (
                f"{paths.show(option_path, option)}: requires `client_ca`; set that, or remove this"
            )


def _acme_faults(document: Document, directory: Path) -> Iterator[str]:
    """Yield the errors in the `acme` tables of all listeners."""
    node = document.get("node")
    has_data_dir = isinstance(node, Mapping) and "data_dir" in node
    for option_path, acme in paths.find(document, "listener.*.tls.acme"):
        if not isinstance(acme, Mapping):
            continue
        acme_path = paths.show(option_path)
        names = acme.get("names")
        if not has_data_dir:
            yield (
                f"{acme_path}: requires `node.data_dir`: a node that lost its certificates at every"
                " start would soon hit the CA's rate limit"
            )
        if isinstance(names, list) and not 1 <= len(names) <= ACME_NAMES_MAX:
            yield f"{acme_path}.names: expected 1 to {ACME_NAMES_MAX} names, but found {len(names)}"

        default_challenge = "http-01" if _serves_plain_http(document, port="80") else "tls-alpn-01"
        challenge = "dns-01" if "dns" in acme else acme.get("challenge", default_challenge)
        yield from dns_challenge.faults(document, acme, acme_path, directory)
        tls = document["listener"][option_path[1]]["tls"]
        requires_client_cert = "client_ca" in tls and tls.get("client_verify") != "optional"
        if challenge == "tls-alpn-01" and requires_client_cert:
            yield (
                f"{acme_path}: the CA cannot validate through this listener, because `client_ca`"
                " requires a client certificate; add a plain HTTP listener, and set"
                ' `challenge = "http-01"`'
            )
        if challenge == "http-01" and not _serves_plain_http(document):
            yield f'{acme_path}.challenge = "http-01": requires a plain HTTP listener; add one'

        if ("account_id" in acme) != ("account_key_file" in acme):
            yield f"{acme_path}: expected `account_id` and `account_key_file` together, or neither"
        yield from _read_file_option(_load_cas, (*option_path, "ca_file"), acme, directory)


def _serves_plain_http(document: Document, *, port: str | None = None) -> bool:
    """Return whether there is an HTTP listener without TLS, at `port` if that is given."""
    return any(
        isinstance(listener, Mapping)
        and listener.get("protocol", "http") == "http"
        and "tls" not in listener
        and port in (None, split_port(str(listener.get("bind")))[1].lstrip("0"))
        for _, listener in paths.find(document, "listener.*")
    )


def _duplicate_name_faults(document: Document) -> Iterator[str]:
    """Yield an error for each server name that repeats within one `sni` or `tls.hosts` list."""
    searches = (paths.find(document, f"listener.*.{key}") for key in ("sni", "tls.hosts"))
    for option_path, rules in (found for search in searches for found in search):
        seen: dict[str, OptionPath] = {}
        # The key "sni" only wraps the list for the search, and is dropped from the path again.
        for inner_path, name in paths.find({"sni": rules}, "sni.*.names.*"):
            name_path = (*option_path, *inner_path[1:])
            if not isinstance(name, str):
                continue
            if (first_path := seen.setdefault(name.lower(), name_path)) != name_path:
                yield (
                    f'{paths.show(name_path)} = "{name}": {paths.show(first_path)} already has'
                    " that name"
                )


def _unknown_sni_pool_faults(document: Document) -> Iterator[str]:
    """Yield an error for each `sni` rule that names a pool which does not exist."""
    pools = {option_path[1] for option_path, _ in paths.find(document, "pool.*")}
    for option_path, name in paths.find(document, "listener.*.sni.*.pool"):
        if isinstance(name, str) and name not in pools:
            yield f'{paths.show(option_path)} = "{name}": there is no such pool'


# Files -------------------------------------------------------------------------------------


def _optional_pair_faults(
    option_path: OptionPath, table: Mapping[str, Any], directory: Path
) -> Iterator[str]:
    """Yield the errors in `cert` and `key` of a table that may have both or neither."""
    for option, other in (("cert", "key"), ("key", "cert")):
        if option not in table and other in table:
            yield f"{paths.show(option_path, option)}: required together with `{other}`"
    yield from _pair_faults(option_path, table, directory)


def _pair_faults(
    option_path: OptionPath, table: Mapping[str, Any], directory: Path
) -> Generator[str, None, Certificates]:
    """Yield the errors in `cert` and `key`, as a node would find them.

    The generator returns the chain, which is empty if it is missing, cannot be read, or OpenSSL
    refuses it.
    """
    chain = yield from _read_file_option(
        read_certificates, (*option_path, "cert"), table, directory
    )
    key = yield from _read_file_option(read_key, (*option_path, "key"), table, directory)
    if not (chain and key):
        return chain or ()
    if not any(are_a_pair(certificate, key) for certificate in chain):
        key_path = paths.show(option_path, "key")
        yield f'{key_path} = "{table["key"]}": is not the key of the certificate in {table["cert"]}'
        return chain

    to_node = option_path[:1] == ("cluster",)
    try:
        return _try_pair(directory / table["cert"], directory / table["key"], to_node=to_node)
    except ValueError as error:
        yield f"{paths.show(option_path, 'cert')}: {error}"
    return ()


@once
def _try_pair(cert: Path, key: Path, *, to_node: bool) -> Certificates:
    """Let OpenSSL judge a chain's strength. Between nodes, the security level may be higher."""
    return load_certificate(trial_context(to_node=to_node), cert, key)


def _load_cas(path: Path) -> Certificates:
    """Return the CA certificates in a file, after loading them as a node does."""
    authorities = Authorities(path)
    authorities.load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    return authorities.certificates


def _read_file_option[Content](
    reader: Callable[[Path], Content],
    option_path: OptionPath,
    table: Mapping[str, Any],
    directory: Path,
) -> Generator[str, None, Content | None]:
    """Read the file that an option names with `reader`, and yield an error if that fails.

    The generator returns the result of `reader`, or None if it failed or the option is not set.
    """
    file_name = table.get(str(option_path[-1]))
    if isinstance(file_name, str) and file_name:
        try:
            return once(reader)(directory / file_name)
        except ValueError as error:
            yield f"{paths.show(option_path)}: {error}"
    return None
