"""The `tls` tables of listeners, pools and the admin and Redis ports, and `[[listener.sni]]`."""

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final, Literal

from pydantic import Field

from meshlb.config.schema.acme_dns import ACME_NAME, AcmeDnsSettings
from meshlb.config.schema.declarations import HTTP, option_for
from meshlb.config.schema.table import LABEL, Table, if_unset
from meshlb.config.values.kinds import (
    ATTACHED_FILE,
    FILE_PATH,
    FLAG,
    NAME_OR_IP,
    host_text,
    text,
    whole_number,
)
from meshlb.config.values.pool_weights import POOL_WEIGHTS, PoolWeights
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.core.protocols.tls.names_and_tickets import DNS_NAME, DNS_NAME_BYTES_MAX, DNS_PATTERN
from meshlb.model import PoolName

VERIFY_DEPTH_MAX: Final = 100
"""The most intermediate CAs that OpenSSL accepts by default."""

# Each kind of value below is a regular expression, and its description for errors and the manual. A
# `text` may be a secret. A `host_text` is public, and its host name is converted to ASCII.
_SERVER_NAME: Final = host_text(
    rf"(?=.{{1,{DNS_NAME_BYTES_MAX}}}\Z)(?:{DNS_NAME})", 'a DNS name, such as "app.example.com"'
)
_ALT_NAME: Final = text(
    rf"{DNS_PATTERN}|[A-Za-z][A-Za-z0-9+.-]*:[!-~]+",
    'a DNS name, or a URI such as "spiffe://example.com/shop"',
)
_SERVER_NAME_OR_WILDCARD: Final = host_text(
    rf"(?=.{{1,{DNS_NAME_BYTES_MAX}}}\Z)(?:{DNS_PATTERN})",
    'a DNS name, such as "app.example.com", or "*." and at least two labels',
)


LETS_ENCRYPT: Final = "https://acme-v02.api.letsencrypt.org/directory"

_ACME_DIRECTORY_URL: Final = host_text(
    r"https://[!-~]{1,2000}", f'a URL that begins with https://, such as "{LETS_ENCRYPT}"'
)
_CONTACT: Final = text(r"[!-~]+@[!-~]+", 'an e-mail address, such as "ops@shop.example"')
_KEY_ID: Final = text(r"[ -~]{1,200}", "printable ASCII characters")

IDENT_BYTES: Final = 16
"""The length of the hash that identifies an ACME certificate by its CA and its names."""


class AcmeSettings(Table):
    """Certificates that the cluster obtains and renews automatically from an ACME CA.

    One node places the order, any node can answer the CA's challenge, and all nodes have the
    certificate within a second. Until then clients get a self-signed one. Requires `node.data_dir`.
    Use the same table on all nodes.

    A certificate is renewed when the CA suggests it, or after two thirds of its lifetime (a six-day
    one after half), and stays in use if that fails. A name that fails is retried after 10 seconds,
    and in the end twice a day.
    """

    names: tuple[Annotated[str, ACME_NAME], ...]
    """The DNS names and IP addresses to obtain certificates for, at most 100. The names share one
    certificate, and the addresses another. A name that does not resolve to these nodes does not
    hold up the others: it is left out and retried automatically. A wildcard (`*.`) needs `dns`,
    and covers one label, but not the domain itself."""

    directory: Annotated[str, _ACME_DIRECTORY_URL] = LETS_ENCRYPT
    """The URL of the CA's ACME directory. Use the CA's staging environment for experiments."""

    accept_terms: Annotated[bool, FLAG] = False
    """Agree to the CA's terms of service. Required if the CA has terms, as Let's Encrypt does."""

    contact: Annotated[str, _CONTACT] | None = None
    """An e-mail address at which the CA can reach you."""

    challenge: Literal["http-01", "tls-alpn-01", "dns-01"] | None = Field(
        default=None,
        json_schema_extra={
            "shown": '`"dns-01"` with `dns`, else `"http-01"` with a plain HTTP listener on'
            ' port 80, else `"tls-alpn-01"`',
        },
    )
    """How the CA verifies that you control the names. With `"http-01"` it connects to port 80,
    where any HTTP listener answers the challenge, regardless of its routes. With `"tls-alpn-01"` it
    connects to port 443, which must reach this listener. Set the option if these public ports are
    forwarded to other ports of this machine. Challenges for applications that obtain their own
    certificates are routed like any other request."""

    ca_file: Annotated[Path, ATTACHED_FILE] | None = if_unset("the system's CAs")
    """The CA certificates that the ACME server is verified against. Set it for a private CA, such
    as step-ca."""

    account_id: Annotated[str, _KEY_ID] | None = None
    """The key identifier (`kid`) of your existing account with the CA, for external account
    binding."""

    account_key_file: Annotated[Path, ATTACHED_FILE] | None = None
    """A file with the HMAC key that belongs to `account_id`, in base64url."""

    dns: AcmeDnsSettings | None = None
    """How the records of the DNS challenge are published."""

    @property
    def hosts(self) -> tuple[str, ...]:
        """The `names` in lower case, or as canonical IP addresses; sorted, without duplicates."""
        return tuple(sorted({str(as_ip(name) or name.lower()) for name in self.names}))

    @property
    def ident(self) -> bytes:
        """An identifier that is equal for all tables with the same names and the same CA."""
        return self.ident_of(self.hosts)

    def ident_of(self, hosts: Sequence[str]) -> bytes:
        """Return the identifier of a certificate from this table's CA that has only `hosts`."""
        ca_and_hosts = "\n".join((self.directory, *hosts)).encode()
        return hashlib.blake2b(ca_and_hosts, digest_size=IDENT_BYTES).digest()


class CertificateSettings(Table):
    """A certificate in addition to the one in `[listener.tls]`, or instead of it.

    A client gets a certificate whose alternative names (SAN) include the server name that it asks
    for; `*.` matches one label. Of several, it gets the first that is valid and whose type of key
    it supports, exact names before wildcards. The listener's first certificate is the default.
    """

    cert: Annotated[Path, ATTACHED_FILE]
    """The certificate with its chain, in [any usual format](tls.md#certificate-files)."""

    key: Annotated[Path, ATTACHED_FILE]
    """The private key, without a passphrase."""

    names: tuple[Annotated[str, _SERVER_NAME_OR_WILDCARD], ...] = Field(
        default=(), json_schema_extra={"shown": "its alternative names"}
    )
    """Use the certificate only for these server names, and never as the default. If all of a
    listener's certificates have `names`, other clients get a self-signed one."""


class ClientCheckSettings(Table):
    """What clients have to present."""

    client_ca: Annotated[Path, ATTACHED_FILE] | None = None
    """Ask clients for certificates, and verify them against the CA certificates in this file.
    Clients are told the names of these CAs, so that those with several certificates present the
    right one. If it is not set, clients need no certificate."""

    client_verify: Literal["required", "optional"] = "required"
    """With `"optional"`, clients without a certificate may connect too, and routes decide with
    `require_certificate` or `certificate`. An invalid certificate ends the handshake either way."""

    client_verify_depth: Annotated[int, whole_number(0, VERIFY_DEPTH_MAX)] = VERIFY_DEPTH_MAX
    """The most intermediate CAs between a client's certificate and the root in `client_ca`, like
    `ssl_verify_depth` of nginx. A depth of 0 admits only certificates that the root has signed."""

    client_crl: Annotated[Path, ATTACHED_FILE] | None = None
    """A file with revocation lists, in PEM or DER. As in nginx and HAProxy, each CA in a client's
    chain needs a list that has not expired, or else the client is refused. A reload reads the file
    again, and disconnects the clients that it revokes.

    A certificate or CA that any list in the file names is revoked; a later list can only lift a
    `certificateHold`, and with Debian 13's OpenSSL it has to be a complete list. A delta list needs
    its complete list; indirect lists are not supported. A missing list of an intermediate CA is
    reported only if that CA is in `client_ca`.
    """


class TlsHostSettings(ClientCheckSettings):
    """The options for client certificates at some hosts, in place of those in `[listener.tls]`.

    The server name (SNI) of a connection chooses the table. A request for a host with another
    table gets 421, after which browsers open a new connection. Only for `protocol = "http"`.
    """

    names: tuple[Annotated[str, _SERVER_NAME_OR_WILDCARD], ...]
    """The hosts. `*.` matches one label; an exact name takes precedence."""


class TlsSettings(ClientCheckSettings):
    """TLS for a listener's clients. With this table, the listener refuses plain text."""

    cert: Annotated[Path, ATTACHED_FILE] | None = None
    """The default certificate with its chain, in [any usual
    format](tls.md#certificate-files). Clients get it if they send no server name, or one that
    no certificate has. A reload (SIGHUP) reads the files again, and keeps the old certificates if
    the new ones are unusable."""

    key: Annotated[Path, ATTACHED_FILE] | None = None
    """The private key, without a passphrase."""

    certificates: tuple[CertificateSettings, ...] = ()
    """Certificates in addition to `cert`, or instead of it."""

    acme: AcmeSettings | None = None
    """Certificates that the cluster obtains automatically."""

    min_version: Literal["1.2", "1.3"] = "1.2"
    """The lowest TLS version to accept. Clients from before about 2019 need TLS 1.2. With either
    version, connections have forward secrecy and authenticated encryption."""

    hosts: tuple[TlsHostSettings, ...] = ()
    """Hosts that have their own `client_ca`, or none."""

    resumption: Annotated[bool, FLAG] = True
    """Let clients resume a TLS session at any node of the cluster, which is cheaper than a full
    handshake. The keys for session tickets are derived from the cluster's secrets and change every
    hour. With `false` every connection needs a full handshake.

    An attacker who learns the secret can decrypt recorded TLS 1.2 connections whose client got a
    ticket, and impersonate the server to a TLS 1.3 client that resumes. `min_version = "1.3"`
    prevents the former, and `false` both.
    """

    @property
    def pairs(self) -> tuple[CertificateSettings, ...]:
        """All certificates that come from files, each with its key; the default one is first."""
        if self.cert is None or self.key is None:
            return self.certificates
        default = CertificateSettings.model_construct(cert=self.cert, key=self.key)
        return (default, *self.certificates)


class PortTlsSettings(ClientCheckSettings):
    """TLS for this port. It needs `issuer_file`, or else `cert` and `key`.

    Before you set `client_ca` for the admin API, put `MESHLB_ADMIN_CERT` and `MESHLB_ADMIN_KEY`
    into each node's `/etc/meshlb/environment`: `systemctl reload` and package upgrades need them,
    as files that the node's user can read. If you are locked out, correct the files, and send the
    node a SIGHUP.

    The admin API still serves plain HTTP for `/healthz`, `/readyz` and `meshlb join`, and to its
    own machine. If certificates are required, the latter is limited to root and the node's user,
    who can only read unless they use a Unix socket.
    """

    issuer_file: Annotated[Path, ATTACHED_FILE] | None = None
    """A file with a CA certificate and its key, as `meshlb init` and `meshlb make-ca` write it.
    Each node signs its own certificate with it, which needs no renewal."""

    names: tuple[Annotated[str, NAME_OR_IP], ...] = ()
    """Further DNS names and IP addresses for the certificate from `issuer_file`. It always has the
    node's name, the host name, loopback, and the addresses in `bind`, `cluster.bind`,
    `cluster.advertise` and `cluster.addresses`."""

    cert: Annotated[Path, FILE_PATH] | None = None
    """This node's certificate with its chain. A push does not copy it to other nodes."""

    key: Annotated[Path, FILE_PATH] | None = None
    """The private key, without a passphrase."""

    min_version: Literal["1.2", "1.3"] = "1.2"
    """The lowest TLS version to accept."""

    allow_plain: Annotated[bool, FLAG] = False
    """Also serve clients without TLS, which then need no certificate either. Set it only while you
    move the clients of a running cluster to TLS."""


class PoolTlsSettings(Table):
    """TLS to the backends of a pool, for requests and for health probes.

    An empty table (`tls = {}`) is enough to turn it on.
    """

    ca: Annotated[Path, ATTACHED_FILE] | None = if_unset("the system's CAs")
    """The CA certificates that backends are verified against."""

    verify: Annotated[bool, FLAG] = True
    """Require a valid certificate that matches the backend's name. With `false` connections are
    still encrypted, but an attacker on the path can read and change everything."""

    server_name: Annotated[str, _SERVER_NAME] | None = if_unset(
        "the host of the backend's `address`"
    )
    """The server name to send (SNI), which the backend's certificate must match. Set it if a
    backend's `address` is an IP address but its certificate has a DNS name."""

    # The name of an Ingress's pool contains a hash of this table's `repr`, which must stay the same
    # across releases. That is why the next two options have `repr=False`.
    use_request_host: Annotated[bool, FLAG] = option_for(
        HTTP, default=False, repr=False, in_python=True
    )
    """Send the `Host` that the backend gets as the server name, which its certificate must then
    match. Apache answers 421 otherwise. A connection is reused only for the same name. Probes, TCP
    listeners and requests for an IP address use `server_name`. Not for `protocol = "h2"`."""

    alt_names: tuple[Annotated[str, _ALT_NAME], ...] = Field(
        default=(), repr=False, json_schema_extra={"shown": "the server name"}
    )
    """DNS names or URIs, such as SPIFFE IDs, of which the backend's certificate must have one. The
    server name is then sent, but not checked. Needs `verify`."""

    cert: Annotated[Path, ATTACHED_FILE] | None = None
    """A client certificate chain to present to backends."""

    key: Annotated[Path, ATTACHED_FILE] | None = None
    """The private key of `cert`, without a passphrase."""

    min_version: Literal["1.2", "1.3"] = "1.2"
    """The lowest TLS version to accept."""


class SniSettings(Table):
    """TLS passthrough: a pool for the clients that ask for certain server names.

    The listener reads the server name (SNI) and passes all bytes on unchanged, so the backend
    terminates TLS, and neither routes nor `client_ca` apply. If the listener has `tls`, it
    terminates TLS for clients that send another name, or none; otherwise these go to its `pool`.

    A browser may reuse the connection to another host for one of these names. Such a request gets
    421, so that the browser connects again, unless a more specific route takes it.
    """

    names: tuple[Annotated[str, _SERVER_NAME_OR_WILDCARD], ...]
    """The server names to match. `*.` matches one label; an exact name takes precedence."""

    pool: Annotated[PoolName, LABEL] | None = None
    """The pool for clients that ask for one of the `names`. Required unless there is a `split`."""

    split: Annotated[PoolWeights, POOL_WEIGHTS] | None = None
    """Several pools in place of `pool`, like the `split` of a [route](#listenerroutes)."""

    @property
    def pools(self) -> tuple[PoolName, ...]:
        """The names of the pools that may serve these clients."""
        if self.split is not None:
            return self.split.pools
        return () if self.pool is None else (self.pool,)
