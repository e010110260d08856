"""The table `[redis]`: the node's server for Redis clients."""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from meshlb.config.schema.listener import ConnectionLimitSettings
from meshlb.config.schema.table import Table
from meshlb.config.schema.tls import PortTlsSettings
from meshlb.config.schema.tracing import LogFilterSettings
from meshlb.config.values.kinds import ATTACHED_FILE, FLAG, NetworkList, ip_port, size
from meshlb.config.values.log_destinations import LOG_DESTINATION, LogDestination
from meshlb.core.consensus.value import VALUE_BYTES_MAX
from meshlb.model import Address


class RedisSettings(Table):
    """The Redis-compatible [session store](sessions.md). Without this table it is off."""

    bind: Annotated[Address, ip_port(0)]
    """The address on which the node accepts Redis clients. Without `tls`, choose loopback or a
    private network. Port 0 picks a free port."""

    password_file: Annotated[Path, ATTACHED_FILE] | None = None
    """A file with the password that clients must send with `AUTH`. Required unless `bind` is a
    loopback address."""

    tls: PortTlsSettings | None = None
    """Require TLS, so that clients connect with `rediss://`."""

    from_: NetworkList = Field(default=(), alias="from")
    """Accept only clients from these networks and addresses. Others get an error and are
    disconnected. A reload also disconnects the clients that are no longer allowed."""

    not_from: NetworkList = ()
    """Refuse clients from these networks and addresses."""

    limit: ConnectionLimitSettings | None = None
    """A rate limit on each client's new connections. By default there is no limit."""

    access_log: Annotated[LogDestination, LOG_DESTINATION] | None = None
    """Where to write a line for each connection that ends or is refused, as for a listener. Keys,
    values and passwords are never logged."""

    access_log_format: Literal["json", "combined"] = "json"
    """The format of the `access_log`."""

    access_log_only: LogFilterSettings | None = None
    """Which connections are logged. By default every connection is logged."""

    sessions: Annotated[bool, FLAG] = True
    """Let clients store values, which the cluster replicates. With `false` they can only publish
    and subscribe. All members need the same setting."""

    max_total_bytes: Annotated[int, size("1MiB", "32GiB")] = Field(
        default=256 << 20, alias="max_total"
    )
    """The limit on the total size of all values and their keys. Every node stores all values on its
    disk, so more nodes do not add capacity. At the limit, writes that need more space fail with
    `OOM`. Reads still work, and so do commands that remove or move elements, such as LPOP, HDEL
    and SMOVE. Nothing is evicted; only expired values are removed."""

    max_value_bytes: Annotated[int, size("1KiB", "1MiB")] = Field(
        default=VALUE_BYTES_MAX, alias="max_value"
    )
    """The limit on the size of a string, or of one element of a hash, set, list or stream. Each
    change sends the whole string or element to the other members. A collection may be larger,
    because its elements are divided among several values."""
