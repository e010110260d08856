"""`meshlb restore --haproxy-table`: finds the pool and the backends of a table, and sends it.

Pins get the entries' remaining lifetimes, up to the rule's `ttl`. No pin is replaced, and no
`unpin` undone. Entries of servers that the pool lacks are left out, with exit code 4.
"""

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Final

import click

from meshlb.cli.backup.cluster_store import ClusterStore
from meshlb.cli.backup.tally import Tally
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.cli.identifiers import the_pool
from meshlb.foreign_config.draft import label
from meshlb.foreign_config.haproxy.table_dump import TableDump, TableDumpError, parse_table
from meshlb.model import BackendName, PoolName
from meshlb.text.saved_files import text_of
from meshlb.wire.backup import PAGE_KEYS, ForeignPin, ForeignPins

FILE_BYTES_MAX: Final = 256 << 20
"""About two million entries, which are all checked in memory first. A larger file is refused."""


def read_table(file: IO[bytes], name: str) -> TableDump:
    """Return the table in a file, or raise an error that says how to save it."""
    content = file.read(FILE_BYTES_MAX + 1)
    try:
        if len(content) > FILE_BYTES_MAX:
            raise TableDumpError(
                f"expected at most {FILE_BYTES_MAX >> 20} MiB; save one file for each server, with"
                " `show table TABLE data.server_id eq ID`"
            )
        return parse_table(text_of(Path(name), content))
    except TableDumpError as error:
        raise click.ClickException(f"{name}: {error}") from None
    except ValueError as error:
        raise click.ClickException(str(error)) from None


def load_table(
    client: AdminClient, table: TableDump, pool: str | None, tally: Tally, *, force: bool
) -> None:
    """Pin the keys of `table` in `pool`; by default in the one with its name, or the only one."""
    cluster = ClusterStore(client, force=force)
    pools = {each["name"]: each["backends"] for each in client.ask("/v1/pools")["pools"]}
    if pool is None:
        pool = label(table.name) if label(table.name) in pools else the_pool(client, None)
    if pool not in pools:
        raise CommandUsageError(f"there is no pool {pool}; the node has: {', '.join(pools)}")
    if table.missing > 0:
        client.warn(f"the file lacks {table.missing:,} of the entries that HAProxy has counted")
    backends = {each[key]: each["name"] for key in ("address", "name") for each in pools[pool]}
    pins = _pins(table, backends, tally)
    cluster.log_restore()
    with tally.progress(len(table.entries)):
        for start in range(0, len(pins), PAGE_KEYS):
            page = ForeignPins(PoolName(pool), tuple(pins[start : start + PAGE_KEYS]))
            tally.add("pins", cluster.load_pins(page))


def _pins(table: TableDump, backends: Mapping[str, BackendName], tally: Tally) -> list[ForeignPin]:
    """Return pins for the entries whose server is in `backends`; count the others as failed."""
    pins = []
    unknown = Counter[str]()
    for key, server, server_id, remaining_ms in table.entries:
        name = server
        if not server or (":" in server and not backends.keys() & {server, label(server)}):
            name = table.server_names.get(server_id) or server
        # The address goes first, because the import renames backends of pools that share sessions.
        forms = (table.addresses.get(name, ""), name, name and label(name))
        if backend := next(filter(None, map(backends.get, forms)), None):
            pins.append(ForeignPin(key, backend, remaining_ms))
        elif name:
            unknown[f"server {name}: the pool has no backend with this name or address"] += 1
        else:
            unknown[f"server id {server_id}: add the output of `show servers state BACKEND`"] += 1
    for fault, count in unknown.items():
        tally.fail("pins", count, fault)
    return pins
