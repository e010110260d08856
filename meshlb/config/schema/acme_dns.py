"""The table `[listener.tls.acme.dns]`: ACME's DNS-01 challenge, which allows wildcard names."""

from pathlib import Path
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from meshlb.config.schema.table import Table
from meshlb.config.values.kinds import (
    ATTACHED_FILE,
    DELEGATED_NAME,
    NAME_OR_IP,
    duration,
    ip_port,
    public_kind,
)
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.model import Address


def _read_acme_name(raw: Any, directory: Path) -> str:
    """Parse an entry of `acme.names`: a DNS name, an IP address, or a wildcard (`*.a.com`)."""
    if not (isinstance(raw, str) and raw.startswith("*.")):
        return str(NAME_OR_IP.read(raw, directory))
    domain = NAME_OR_IP.read(raw.removeprefix("*."), directory)
    # A wildcard cannot cover a whole top-level domain or an IP address.
    if "." not in domain or as_ip(domain) is not None:
        raise ValueError("not a domain")
    return f"*.{domain}"


ACME_NAME: Final = public_kind(
    f'{NAME_OR_IP.allowed}; or "*." and at least two labels', _read_acme_name
)
"""The parser for a name that a certificate is ordered for, with a description of what it allows.

`public_kind` marks the value as not secret, so that messages may show it.
"""


class AcmeDnsSettings(Table):
    """The [DNS challenge](tls.md#wildcards-and-closed-networks), which wildcards need.

    The CA looks up the TXT record `_acme-challenge.NAME`, and connects to no listener.
    """

    by: Literal["nodes", "rfc2136", "command"]
    """How the record is published. `"nodes"` serves it from the name server of `[dns]`.
    `"rfc2136"` sends a dynamic update to `server`. `"command"` runs `node.dns_command`."""

    alias: Annotated[str, DELEGATED_NAME] | None = None
    """Publish the records of all names under this name instead. Each `_acme-challenge.NAME` must
    be a CNAME record that points to it.

    Use it to keep the nodes out of your main zone. Without it, CNAME records are not followed.
    """

    server: Annotated[Address, ip_port()] | None = None
    """The zone's primary name server, which gets the updates over TCP. Required for `"rfc2136"`."""

    key_file: Annotated[Path, ATTACHED_FILE] | None = None
    """A file with the TSIG key that signs the updates, as BIND's `tsig-keygen` writes it. Required
    for `"rfc2136"`.

    Kerberos (GSS-TSIG), which Active Directory uses, is not supported.
    """

    nameservers: tuple[Annotated[Address, ip_port()], ...] = Field(
        default=(), json_schema_extra={"shown": "those in the zone's NS records"}
    )
    """The name servers that must all have the record before the CA is asked to look. Set it if this
    machine sees another version of the zone than the CA. Not for `"nodes"`."""

    propagation_timeout_s: Annotated[float, duration("1s", "1h")] = Field(
        default=120.0, alias="propagation_timeout"
    )
    """How long to wait for `nameservers`. After that the CA is asked anyway, since a firewall may
    hide them from this node. Not for `"nodes"`."""
