"""The tables `[node]` and `[admin]`: this process and its admin API.

In the options' texts, values are the data of Redis clients, and a push applies one configuration
file on all nodes.
"""

import socket
from pathlib import Path
from typing import Annotated, Final, Literal

from pydantic import Field

from meshlb.config.admin_tokens import AdminRole
from meshlb.config.schema.table import LABEL, Table, if_unset
from meshlb.config.schema.tls import PortTlsSettings
from meshlb.config.values.kinds import (
    ATTACHED_FILE,
    FILE_PATH,
    FLAG,
    IP_PORT_OR_UNIX,
    UnixPath,
    choice,
    duration,
    size,
    whole_number,
)
from meshlb.model import Address, NodeName

ADMIN_ADDRESS: Final = Address("127.0.0.1", 7900)
"""The default address of the admin API."""


class BufferSettings(Table):
    """The room for the bodies that `buffer_requests` and `buffer_responses` hold.

    The workers of a node share it. See [slow clients](slow-clients.md).
    """

    memory_bytes: Annotated[int, size("0B", "1024GiB")] = Field(default=64 << 20, alias="memory")
    """The memory for all bodies. Once half of it is in use, even small ones go to files."""

    body_memory_bytes: Annotated[int, size("0B", "64MiB")] = Field(
        default=1 << 20, alias="body_memory"
    )
    """The memory for one body. A body above a quarter of it goes to a file; the rest lets its
    sender continue while the disk is busy."""

    disk_bytes: Annotated[int, size("1MiB", "1024GiB")] = Field(default=16 << 30, alias="disk")
    """The size of all files. Beyond it, or if the disk is full, a request gets 503, and a response
    continues at the pace of its client."""

    body_disk_bytes: Annotated[int, size("1MiB", "1024GiB")] = Field(
        default=1 << 30, alias="body_disk"
    )
    """The size of one file. A larger request gets 413, unless its route has a `max_body`, which
    then applies instead. A larger response continues at the pace of its client."""

    directory: Annotated[Path, FILE_PATH] | None = if_unset("`$TMPDIR`, `/var/tmp` or `/tmp`")
    """The directory for the files. They have no names, so not even a crash leaves any behind.

    Under systemd, add a directory of your own to the unit's `ReadWritePaths`.
    """


class NodeSettings(Table):
    """This process: its name, its storage, its workers and its shutdown."""

    name: Annotated[NodeName, LABEL] = Field(
        default_factory=lambda: NodeName(socket.gethostname()),
        json_schema_extra={"shown": "the host name"},
    )
    """The node's stable name, unique within its cluster. A node that restarts under the same name
    rejoins as the same member. A second live node with that name is refused."""

    zone: Annotated[str, LABEL] | None = None
    """The site where the node runs, such as `"east"`. The node prefers backends in the [same
    zone](backends.md#zones-and-backups) for new sessions. Set it in the `own_file`. A change
    needs an upgrade or a restart."""

    data_dir: Annotated[Path, FILE_PATH] | None = if_unset("a state folder of the node's own")
    """The directory in which pins and Redis data are stored, so that they survive a restart, even
    of all nodes at once. It is created if it is missing. If it is not set, the node uses [a folder
    in the state directory of systemd or XDG](disks.md#the-state-folder)."""

    ephemeral: Annotated[bool, FLAG] = False
    """Accept that a restart loses this node's pins and Redis data. The node then uses a temporary
    directory instead of a state folder: its data survives an upgrade, but after a restart only the
    other nodes still hold it. If `data_dir` is set, the node still uses it, and the option tells
    [the Helm chart](kubernetes.md) and `meshlb doctor` that it may be volatile."""

    on_unusable_store: Literal["stop", "empty"] | None = None
    """What to do if [files in `data_dir` are damaged](disks.md#damaged-files), or its pins or
    values belong to another cluster. `"stop"` exits with an error that says what to do. `"empty"`
    renames the files to end in `.unusable`, logs that, and starts without them, even if no other
    node has their content.

    If it is not set, a node whose pins or values are damaged waits until the other nodes can
    replace them, and then renames the files. In all other cases the node stops. But in
    [a state folder](disks.md#the-state-folder) without Redis data, the default is `"empty"`."""

    flush: Literal["always", "second"] = "always"
    """When the [values of Redis clients](sessions.md) in `data_dir` are synced to the disk.

    `"always"` syncs before a write is confirmed, so no confirmed write is lost even if all machines
    lose power at once. Writes that arrive while the disk is busy are synced together. This adds a
    few milliseconds to a write, and much more only if the disks of most voters are slow.

    `"second"` syncs once a second, as for pins. Crashes of nodes still lose nothing. If most voters
    lose power at once, the last second of writes is lost.
    """

    watch_certificates: Annotated[bool, FLAG] = False
    """Use certificates, keys, CAs and revocation lists [as soon as their files are
    replaced](tls.md#renew-a-certificate), without a reload. Leave it off if you stage such files
    for a later reload. `meshlb init` switches it on.

    Some files still wait for a reload: a certificate that is not valid now, or has lost an
    intermediate or all of its names; revocation lists that are older, or leave a CA without one;
    and a file that was overwritten in place and lacks one of its CAs. To remove a CA, rename a new
    file over the old one. Never delete it first, or a half-written file may be used.
    """

    workers: Annotated[int | Literal["auto"], whole_number(0, 256, or_word="auto")] = 0
    """The number of processes that serve clients, in addition to the main process, which takes part
    in the cluster. With 0 the main process does everything, which suits tests and small nodes.
    `"auto"` starts one worker per core, or as many as a container's CPU quota allows. Workers need
    40 MiB of memory, plus 15 MiB each. If a worker dies, only its own clients are disconnected, and
    it is replaced at once. UDP is always served by the main process. A change needs an upgrade or a
    restart; a reload is not enough."""

    shutdown_timeout_s: Annotated[float, duration("0s", "1h")] = Field(
        default=10.0, alias="shutdown_timeout"
    )
    """The time after SIGTERM within which the node drains, leaves the cluster and exits with status
    0, even if clients are still connected. A longer time lets slow downloads finish, including
    those on a floating address that is about to move. A slow or stuck worker may extend a short
    time by 0.75 s. The supervisor's stop timeout must be longer than this."""

    linger_timeout_s: Annotated[float, duration("0s", "365d")] = Field(
        default=86_400.0, alias="linger_timeout"
    )
    """How long after an [upgrade](upgrading.md) the earlier process may keep connections
    that cannot move, such as those with TLS. Then it ends them as in a shutdown. A reload also
    applies to processes that are already waiting."""

    own_file: Annotated[Path, FILE_PATH] | None = None
    """A second file for the options that differ between nodes, such as `node.name`, `cluster.bind`
    and `admin.bind`. The main file can then be the same on all nodes and be
    [pushed](reloading.md#one-file-for-all-nodes). The second file overrides the main file option by
    option. Listeners and backends are matched by name; any other list is replaced as a whole,
    except that the `join` which `meshlb join` writes and marks with a comment adds to the main one.
    Relative paths in both files start at the directory of the main file.

    Neither this file nor those that it names are pushed. To introduce it, write it on each node,
    and then push a main file that names it. After editing it, reload or upgrade that node before
    the next push."""

    dns_command: Annotated[Path, FILE_PATH] | None = None
    """The program that [publishes the records of DNS challenges](tls.md#by-a-command). It is only
    allowed in the `own_file`, and must be outside the directory of the main file.

    It is called like a program for lego's `exec` provider, in `/`, with the node's user and
    sandbox, and must exit with 0 within five minutes. One name may need two values, a value may
    begin with `-`, and a call may be repeated. Print no secrets: `meshlb status` shows the standard
    error of a failure. Let only root write to the program.
    """

    buffers: BufferSettings = Field(default_factory=BufferSettings)
    """The room for buffered bodies."""


class AdminTokenSettings(Table):
    """A further token of the admin API, with [a name and a role](admin-api.md#tokens-and-roles)."""

    name: Annotated[str, LABEL]
    """The name under which events list the changes that were made with this token."""

    role: Annotated[AdminRole, choice(AdminRole, AdminRole)]
    """The rights of the token."""

    token_file: Annotated[Path, ATTACHED_FILE]
    """A file with the token, which must differ from all others."""


class AdminSettings(Table):
    """The admin API, the metrics and the dashboard."""

    bind: Annotated[Address | UnixPath, IP_PORT_OR_UNIX] = ADMIN_ADDRESS
    """The address on which the admin API listens. Port 0 picks a free port."""

    tls: PortTlsSettings | None = None
    """TLS for the admin API."""

    token_file: Annotated[Path, FILE_PATH] | None = None
    """A file with the token that clients must send as `Authorization: Bearer TOKEN`. Required
    unless `bind` is a loopback address or a Unix socket. This token may do everything."""

    tokens: tuple[AdminTokenSettings, ...] = ()
    """Further tokens. They require `token_file`."""
