"""`meshlb restore --haproxy-table`: imports a dump of an HAProxy stick table into a pool.

Each entry becomes a pin. It gets the entry's remaining lifetime, up to the `ttl` of the pool's
sticky rule. No existing pin is replaced, and no `meshlb unpin` is undone. Entries of servers that
the pool lacks are left out, with exit code 4.
"""

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Final

from meshlb.cli.backup.cluster_store import ClusterStore
from meshlb.cli.backup.tally import Tally
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import FAULTY_FILE, CommandUsageError, NodeRefusedError
from meshlb.cli.identifiers import resolve_pool
from meshlb.migration.draft import to_label
from meshlb.migration.haproxy.table_dump import TableDump, TableDumpError, parse_table
from meshlb.model import BackendName, PoolName
from meshlb.text.saved_files import text_of
from meshlb.wire.backup import PAGE_KEYS, ForeignPin, ForeignPins

FILE_BYTES_MAX: Final = 256 << 20
"""The largest dump that is accepted, which is about two million entries.

All entries are checked in memory before any is sent.
"""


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
        raise NodeRefusedError(f"{name}: {error}", code=FAULTY_FILE) from None
    except ValueError as error:
        raise NodeRefusedError(str(error), code=FAULTY_FILE) from None


def load_table(
    client: AdminClient, table: TableDump, pool: str | None, tally: Tally, *, force: bool
) -> None:
    """Pin the keys of `table` in `pool`.

    If `pool` is None, use the pool that has the table's name, or else the only pool. `tally` counts
    the outcomes for the summary. With `force`, go on even at a node in a partition's minority.
    """
    cluster = ClusterStore(client, force=force)
    backends_by_pool = {view["name"]: view["backends"] for view in client.get("/v1/pools")["pools"]}
    if pool is None:
        # `to_label` turns an HAProxy name into a valid name for meshlb.
        pool = (
            to_label(table.name)
            if to_label(table.name) in backends_by_pool
            else resolve_pool(client, None)
        )
    if pool not in backends_by_pool:
        raise CommandUsageError(
            f"there is no pool {pool}; the node has: {', '.join(backends_by_pool)}"
        )
    if table.missing_entries > 0:
        client.warn(
            f"the file lacks {table.missing_entries:,} of the entries that HAProxy has counted"
        )

    backend_names = {
        backend[field]: backend["name"]
        for field in ("address", "name")
        for backend in backends_by_pool[pool]
    }
    pins = _entries_to_pins(table, backend_names, tally)
    # This restores nothing, but makes the nodes log that a restore has begun.
    cluster.begin_empty_restore()
    with tally.progress(len(table.entries)):
        for start in range(0, len(pins), PAGE_KEYS):
            page = ForeignPins(PoolName(pool), tuple(pins[start : start + PAGE_KEYS]))
            tally.add("pins", cluster.import_foreign_pins(page))


def _entries_to_pins(
    table: TableDump, backends: Mapping[str, BackendName], tally: Tally
) -> list[ForeignPin]:
    """Return pins for the entries whose server is in `backends`; count the others as failed.

    `backends` maps both the address and the name of each backend to its name.
    """
    pins = []
    failure_counts = Counter[str]()
    for key, server, server_id, remaining_ms in table.entries:
        # `server` is a name, or an address (with `srvkey addr`), or empty. If it is empty or an
        # address that the pool lacks, find the name by the server's id.
        name = server
        if not server or (":" in server and not backends.keys() & {server, to_label(server)}):
            name = table.server_names.get(server_id) or server

        # Try the address first, because `meshlb import` renames the backends of pools that share
        # sessions.
        candidates = (table.addresses.get(name, ""), name, name and to_label(name))
        backend = next(filter(None, map(backends.get, candidates)), None)
        if backend:
            pins.append(ForeignPin(key, backend, remaining_ms))
        elif name:
            failure_counts[f"server {name}: the pool has no backend with this name or address"] += 1
        else:
            fault = f"server id {server_id}: add the output of `show servers state BACKEND`"
            failure_counts[fault] += 1
    for fault, count in failure_counts.items():
        tally.add_failure("pins", count, fault)
    return pins
