"""The table `[dns]`: names for which the nodes are the authoritative name servers."""

from typing import Annotated

from pydantic import Field

from meshlb.config.schema.table import Table
from meshlb.config.values.kinds import CLIENT_ADDRESS, DELEGATED_NAME, duration, ip_port
from meshlb.model import Address


class DnsSettings(Table):
    """The built-in [name server](failover.md#answer-dns). Without this table it is off.

    Answers contain the addresses of the nodes that are ready. A node is removed from them at once
    when it drains or its process dies, and after a second or two when it hangs or is cut off. A
    node in a minority answers with the nodes that it can reach. It includes the others too if it
    refuses Redis clients, or new sessions as with `mode = "strict"`. If nodes hold floating
    addresses, answers contain these instead of the nodes' own. Each client network gets at most 50
    UDP answers per second; beyond that it is told to use TCP.
    """

    bind: tuple[Annotated[Address, ip_port()], ...]
    """The addresses on which this node answers queries, by UDP and TCP, such as
    `["203.0.113.1:53"]`. With an empty list the node answers no queries, but still appears in the
    answers of the others."""

    names: tuple[Annotated[str, DELEGATED_NAME], ...]
    """The names to answer for, the same on all nodes. Their parent zones must delegate them to
    `nameservers`. A delegated name can have no other records, such as MX, and no subdomains. So
    delegate `www.shop.example` rather than `shop.example`."""

    nameservers: tuple[Annotated[str, DELEGATED_NAME], ...]
    """The host names of the nodes that answer queries. They must be the same on all nodes, and
    match the NS records in the parent zones."""

    addresses: tuple[Annotated[str, CLIENT_ADDRESS], ...] = Field(
        default=(), json_schema_extra={"shown": "the address of `cluster.advertise` or `bind`"}
    )
    """The IPv4 and IPv6 addresses at which clients reach this node. Set it if members use a private
    address and clients a public one. If nodes differ in it, set it in each `own_file`."""

    ttl_s: Annotated[float, duration("1s", "1h")] = Field(default=5.0, alias="ttl")
    """How long resolvers may cache an answer, in whole seconds. Clients may still be sent to a dead
    node for this long."""
