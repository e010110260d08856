"""`meshlb backup` and `meshlb restore`: their options, and the order of their steps.

The commands get their FILE or URL argument as `place`. A file is a series of encrypted frames (see
`archive`). They hold the cluster's overrides (drains, weights and so on; the API calls them
"orders"), its configuration files, its pins and its values (the Redis data).

A copy from or to Redis is run repeatedly, and each such pass copies what has changed since the
last. A `Tally` collects the counts and failures for the summary.
"""

import base64
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import IO, Any, Final, NamedTuple
lazy import sqlite3

import click
lazy from redis import AuthenticationError, RedisError

from meshlb.cli import json_result
from meshlb.cli.backup import archive
from meshlb.cli.backup.archive import ArchiveError, Section
from meshlb.cli.backup.cluster_store import ClusterStore
from meshlb.cli.backup.tally import Tally
from meshlb.cli.client import AdminClient, ClientTls
from meshlb.cli.exit_codes import FAULTY_FILE, CommandUsageError, NodeRefusedError, echo, file_error
from meshlb.cli.options import admin_options, take_addresses_option
from meshlb.cli.setup.keygen import new_secret
from meshlb.cli.setup.node_files import (
    CONFIG_FILE,
    DEFAULT_FOLDER,
    PRIVATE_MODE,
    local_folder,
    node_folder_of,
    write_files,
)
from meshlb.model import CLUSTER_SECRET_BYTES
from meshlb.text.saved_files import text_of
from meshlb.wire import backup as records
from meshlb.wire.backup import CopyOutcome, ValuePage, ValueWrite
from meshlb.wire.codec import decode
lazy from meshlb.cli.backup import configuration
lazy from meshlb.cli.backup.copy_state import CopyState
lazy from meshlb.cli.backup.copying import CopyPass, check_same_servers
lazy from meshlb.cli.backup.haproxy_table import load_table, read_table
lazy from meshlb.cli.backup.redis_store import RedisStore
lazy from meshlb.cli.setup.renumbering import parse_pairs

SECRET_BYTES_MAX: Final = 4_096
"""The most bytes that are read from a file with a key or a password."""


class CopyOptions(NamedTuple):
    """The options that `backup` and `restore` share."""

    force: bool
    """Whether to go on even if the node is in the minority of a partition."""
    trust_state: bool
    """Whether to go on even if a side seems emptied or replaced since the last pass."""
    match: tuple[str, ...]
    key_file: Path | None
    state: Path | None
    password_file: Path | None
    redis_ca: Path | None
    redis_cert: Path | None
    redis_key: Path | None


class _InitOptions(NamedTuple):
    """The options of `restore --init`."""

    is_requested: bool
    """Whether `--init` was given."""
    folder: Path
    address: str | None
    address_changes: tuple[str, ...]
    """The OLD=NEW arguments, each of which replaces an IP address in the configuration."""
    without_floating: bool
    """Whether to leave out the floating addresses: virtual IPs that move to a live node."""
    take_addresses: bool
    """Whether to use the floating addresses even if another machine answers for them."""


def _copy_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the FILE|URL argument, the admin options and the fields of `CopyOptions` to a command."""
    file_options = {
        "--key-file": "For a FILE: the key that encrypts it. `backup` makes it the first time.",
        "--state": "For Redis: the file that remembers what was copied. Use the same one for all"
        " passes, in both directions.",
        "--password-file": "The file with the password of Redis.",
        "--redis-ca": "A CA to trust for rediss://, in addition to those of the system.",
        "--redis-cert": "A client certificate, if Redis requires one.",
        "--redis-key": "The key of that certificate, unless it is in the same file.",
    }
    help_text = "Proceed at a node in a minority."
    function = click.option("--force", is_flag=True, help=help_text)(admin_options(function))
    help_text = (
        "Copy changes and deletions even if a side seems emptied or replaced, and keys that an"
        " interrupted pass has left in doubt."
    )
    function = click.option("--trust-state", is_flag=True, help=help_text)(function)
    help_text = "For Redis: copy only keys like 'session:*'. Repeat it for several patterns."
    function = click.option("--match", metavar="PATTERN", multiple=True, help=help_text)(function)
    # The help lists first the option that is added last.
    for name, help_text in reversed(file_options.items()):
        # The command itself may create the state file and the key file.
        path_type = click.Path(
            exists=name not in ("--state", "--key-file"), dir_okay=False, path_type=Path
        )
        function = click.option(name, metavar="PATH", type=path_type, help=help_text)(function)
    return function


_folder_option = click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    help=f"The folder with the node's configuration files. Default: {DEFAULT_FOLDER} for the local"
    " node.",
)


def _take_stdout_for_dash(ctx: click.Context, param: click.Parameter, place: str) -> str:
    """Keep `--json` off stdout if that carries the backup. This is a callback for click."""
    if place == "-":
        json_result.take_stdout()
    return place


@click.command()
@click.argument("place", metavar="FILE|URL", callback=_take_stdout_for_dash)
@_copy_options
@_folder_option
def backup(
    client: AdminClient, as_json: bool, place: str, folder: Path | None, **copy_options: Any
) -> None:
    """Save the cluster's sessions in a file, or copy them to Redis.

    FILE gets the Redis data, the pins and the overrides, encrypted; - is stdout. A URL,
    redis://[USER@]HOST[:PORT][/DATABASE] or rediss://, gets the values. No node has to stop.

    On the node's own machine, FILE also gets its configuration and shared credentials, as they
    are in force, without later edits. The summary names what FILE lacks.

    FILE replaces an earlier backup once it is complete, unless the cluster has no sessions left.
    The command encrypts it, so use TLS to ask another machine. It needs the role `everything`.
    """
    options = CopyOptions(**copy_options)
    tally = Tally()
    if "://" in place:
        _copy_redis(client, place, options, tally, is_backup=True)
    else:
        _save_file(client, place, folder or local_folder(), options, tally)
    tally.report(as_json=as_json, err=place == "-")  # With `-`, stdout carries the backup.


@click.command()
@click.argument("place", metavar="FILE|URL")
@_copy_options
@click.option(
    "--check",
    is_flag=True,
    help="Only read the whole FILE, and say whether --init would work; this needs no node. With"
    " --init, exit with 1 if this machine lacks something for that.",
)
@click.option("--haproxy-table", is_flag=True, help="FILE is the output of HAProxy's `show table`.")
@click.option("--pool", help="The pool for that table; by default the one with its name.")
@click.option(
    "--init",
    is_flag=True,
    help="If this machine has no node, first start a new cluster with the configuration in FILE.",
)
@_folder_option
@click.option("--address", help="For --init: this machine's IP address. Default: detected.")
@click.option(
    "--without-floating",
    is_flag=True,
    help="For --init: leave out the floating addresses, as for a rehearsal next to the live site.",
)
@take_addresses_option
@click.argument("pairs", metavar="[OLD=NEW]...", nargs=-1)
def restore(
    client: AdminClient,
    as_json: bool,
    place: str,
    *,
    check: bool,
    haproxy_table: bool,
    pool: str | None,
    init: bool,
    folder: Path | None,
    address: str | None,
    pairs: tuple[str, ...],
    without_floating: bool,
    take_addresses: bool,
    **copy_options: Any,
) -> None:
    """Load sessions into the cluster, from a backup, Redis or HAProxy.

    FILE is from `meshlb backup`; - is stdin. A URL is redis://[USER@]HOST[:PORT][/DATABASE] or
    rediss://. Nothing newer is overwritten, so the command can be interrupted and repeated.

    The whole FILE is checked first. Pins go into their own cluster, or into one without pins; a
    node without [cluster] needs the `cookie.secret` of its old `data_dir`. If something is left
    out, the command copies the rest, says why, and exits with 4. So it does if the node cannot
    save the pins.

    If the lost machine had further addresses, such as a public one, give --init OLD=NEW for each.
    """
    options = CopyOptions(**copy_options)
    tally = Tally()

    is_init_without_backup = init and (haproxy_table or "://" in place)
    lacks_init = not init and (folder or address or pairs)
    if is_init_without_backup or lacks_init:
        raise CommandUsageError(
            "--folder, --address and OLD=NEW need --init, which restores a backup FILE"
        )
    if (without_floating or take_addresses) and not init:
        raise CommandUsageError("--without-floating and --take-addresses need --init")

    if haproxy_table:
        # Of the `CopyOptions`, only `--force` is allowed.
        if check or any(options._replace(force=False)):
            raise CommandUsageError("--haproxy-table takes no options of backups or of Redis")
        with _reporting_file_errors(place), click.open_file(place, "rb") as file:
            table = read_table(file, place)
        load_table(client, table, pool, tally, force=options.force)
        _check_pins_are_saved(client, tally)
    elif pool is not None:
        raise CommandUsageError("--pool needs --haproxy-table")
    elif "://" not in place:
        init_options = _InitOptions(
            init,
            (folder or DEFAULT_FOLDER).absolute(),
            address,
            pairs,
            without_floating,
            take_addresses,
        )
        _restore_file(client, place, init_options, options, tally, check=check)
    elif check:
        raise CommandUsageError("--check is for a file, not for Redis")
    else:
        _copy_redis(client, place, options, tally, is_backup=False)
    tally.report(as_json=as_json)


def _save_file(
    client: AdminClient, file_name: str, folder: Path | None, options: CopyOptions, tally: Tally
) -> None:
    """Write a backup to the file `file_name`, or to stdout if that is `-`.

    `folder` has the node's configuration files; if it is None, the backup lacks them.
    """
    # If `--key-file` names a missing file, a new key is made. That is refused next to earlier
    # backups, as the operator then probably means the key of those.
    new_key_file = options.key_file if not os.path.lexists(options.key_file or "") else None
    if (
        new_key_file
        and file_name != "-"
        and (earlier := archive.find_earlier_backup(Path(file_name)))
    ):
        raise CommandUsageError(
            f"{new_key_file.absolute()}: there is no such file, but there is {earlier}; name the"
            f" key of that backup, or for a new one run `meshlb keygen --output {new_key_file}`"
        )
    is_new_backup_file = file_name != "-" and not os.path.lexists(file_name)
    key = _read_or_create_key(options, is_backup=True, may_be_new=is_new_backup_file)
    if new_key_file and os.path.realpath(new_key_file) == os.path.realpath(file_name):
        raise CommandUsageError("expected different files for the backup and its key")
    if file_name == "-" and json_result.real_stdout().isatty():
        raise CommandUsageError("a backup is not text; name a file, or redirect the output")

    cluster = ClusterStore(client, force=options.force)
    config_frames: Iterable[tuple[Section, bytes]] = ()
    unsaved = ["the configuration", "the credentials"]
    if folder and cluster.status["cluster"]:  # The files of a standalone node are not saved.
        files = configuration.files_in_force(folder, cluster, tally)
        config_frames = configuration.file_frames(files, tally)
        unsaved = configuration.missing_files(files, folder.absolute())
    elif file_name != "-":
        with _reporting_file_errors(file_name):
            archive.refuse_to_overwrite_config(Path(file_name), key)
    if unsaved:
        tally.add_remark(
            f"the backup lacks {', '.join(unsaved)}; save these yourself", lacks=unsaved
        )

    # Treat SIGTERM like Ctrl-C, so that the partial file is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    output = (
        nullcontext(json_result.real_stdout().buffer)
        if file_name == "-"
        else archive.atomic_replace(Path(file_name))
    )
    with _reporting_file_errors(file_name), output as file:
        with tally.progress(cluster.count() + cluster.status["pins"]):
            archive.write_frames(file, key, _backup_frames(cluster, config_frames, tally))
        is_file_without_sessions = file_name != "-" and not tally.total("pins") + tally.total(
            "values"
        )
        if is_file_without_sessions:
            archive.refuse_to_overwrite_sessions(Path(file_name), key)
        # Write a new key last, or the retry of a failed backup would trust a leftover key.
        if new_key_file:
            if os.path.lexists(new_key_file):
                raise ArchiveError(f"another command has just made {new_key_file}; repeat this one")
            write_files(
                new_key_file.parent,
                {new_key_file.name: (PRIVATE_MODE, base64.b64encode(key) + b"\n")},
            )
            echo(f"{new_key_file}: made a new key; keep a copy apart from the backups", err=True)
    if file_name != "-":
        json_result.note_change()


def _restore_file(
    client: AdminClient,
    file_name: str,
    init_options: _InitOptions,
    options: CopyOptions,
    tally: Tally,
    *,
    check: bool,
) -> None:
    """Verify the backup in the file `file_name`, and then load it; with `check`, only report."""
    key = _read_or_create_key(options)
    address_changes = parse_pairs(init_options.address_changes)
    with _reporting_file_errors(file_name), _open_seekable(file_name) as file:
        try:
            counts = archive.verify(file, key)
        except ArchiveError as error:
            raise NodeRefusedError(
                f"{file_name}: {error.message}; nothing was changed", code=FAULTY_FILE
            ) from None
        files = archive.read_config_files(file, key)
        if files is not None and init_options.without_floating:
            files = configuration.without_floating_addresses(files, init_options.folder)

        if check:
            for category, count in counts.items():
                tally.add(category, {"checked": count})
            configuration.check_init(
                files,
                init_options.folder,
                address_changes if init_options.is_requested else None,
                tally,
            )
            if files is not None and not init_options.take_addresses:
                configuration.warn_of_conflicts(files, init_options.folder, address_changes, tally)
            return

        is_new_cluster = init_options.is_requested and not os.path.exists(
            init_options.folder / CONFIG_FILE
        )
        if init_options.is_requested:
            client = configuration.ensure_first_node(
                files,
                init_options.folder,
                init_options.address,
                address_changes,
                client,
                take_addresses=init_options.take_addresses,
            )
        del counts["files"]  # Files are not sent to the cluster, so the progress bar omits them.
        cluster = ClusterStore(client, force=options.force, is_new=is_new_cluster)
        with tally.progress(counts.total()):
            _restore_frames(cluster, archive.read_frames(file, key), counts, tally)
    _check_pins_are_saved(client, tally)


def _check_pins_are_saved(client: AdminClient, tally: Tally) -> None:
    """Report a failure if pins were restored, but the node cannot write them to its disk."""
    if not tally.total("pins"):
        return
    store = client.get("/v1/status")["store"]
    if not store["written"]:
        remedy = "repair that, and repeat this command"
        tally.add_failure(
            "pins", 0, f"the node has the pins only in memory: {store['reason']}; {remedy}"
        )


def _backup_frames(
    cluster: ClusterStore, config_frames: Iterable[tuple[Section, bytes]], tally: Tally
) -> Iterator[tuple[Section, bytes]]:
    """Yield all frames of a backup, fetching them from the cluster, and count their items."""
    saved = cluster.begin_backup()
    yield Section.CLUSTER, records.CLUSTER_CODEC.pack(saved)
    yield from config_frames
    tally.add("orders", {CopyOutcome.COPIED: len(decode(saved.orders))})

    for pins in cluster.pins():
        yield Section.PINS, records.PINS_CODEC.pack(pins)
        tally.add("pins", {CopyOutcome.COPIED: len(pins)})

    if not cluster.status.get("values"):  # The node stores no Redis data.
        return
    for page in cluster.values():
        # A value without content has been deleted, or could not be read (`fault`).
        values = tuple(value for value in page if value.content)
        yield Section.VALUES, records.VALUES_CODEC.pack(ValuePage(values, cluster.now_ms()))
        tally.add("values", {CopyOutcome.COPIED: len(values)})
        for value in page:
            if value.fault:
                tally.add_value(value.key, value.fault)


def _restore_frames(
    cluster: ClusterStore,
    frames: Iterator[tuple[bytes, bytes]],
    counts: dict[str, int],
    tally: Tally,
) -> None:
    """Send the frames of a backup to the cluster; `counts` is the result of `archive.verify`."""
    if counts["values"]:
        # A node that stores no Redis data refuses this request, before anything has changed.
        cluster.now_ms()

    saved = records.CLUSTER_CODEC.unpack(next(frames)[1])
    response = cluster.begin_restore(saved)
    tally.add("orders", response["orders"])
    # If the cluster cannot take the pins, this is the reason. The values are restored anyway.
    pins_refusal = response["pins_refused"]
    if pins_refusal and counts["pins"]:
        tally.add_failure("pins", counts["pins"], f"pins: {pins_refusal}")

    for section, record in frames:
        if section == Section.VALUES:
            values = records.VALUES_CODEC.unpack(record).values
            now_ms = cluster.now_ms()
            # Skip the values that have expired; an expiry time of 0 means never.
            writes = [
                ValueWrite(value) for value in values if not 0 < value.expires_at_ms <= now_ms
            ]
            tally.add("values", {CopyOutcome.EXPIRED: len(values) - len(writes)})
            for write, outcome in zip(writes, cluster.write(writes), strict=True):
                tally.add_value(write.value.key, outcome)
        elif section == Section.PINS and not pins_refusal:
            tally.add("pins", cluster.restore_pins(record))


def _copy_redis(
    client: AdminClient, url: str, options: CopyOptions, tally: Tally, *, is_backup: bool
) -> None:
    """Run one pass of a copy: from the cluster to Redis if `is_backup`, else the other way."""
    password = _read_secret(options.password_file) if options.password_file else None
    tls = ClientTls(options.redis_ca, options.redis_cert, options.redis_key)
    # `cluster` does not exist yet, but the lambda is only called after it has been created.
    redis = RedisStore(url, password, tls, lambda: cluster.now_ms())
    if options.state is None or options.key_file:
        raise CommandUsageError(
            "a copy from or to Redis needs --state, and no --key-file: name a new file for the"
            " first pass, and the same one for all others"
        )

    cluster: ClusterStore = ClusterStore(client, force=options.force)
    source, target = (cluster, redis) if is_backup else (redis, cluster)
    try:
        with _reporting_file_errors(options.state), closing(redis), ExitStack() as stack:
            server = redis.connect()
            state = stack.enter_context(
                closing(CopyState(options.state, redis.database, options.match))
            )
            copy_pass = CopyPass(
                source, target, state, cluster.now_ms, copies_in_doubt=options.trust_state
            )

            # The state file is only valid for the same two sides as in the previous pass.
            previous_server = state.record_redis(server)
            # Either request makes the nodes log the copy, and gives an id of the cluster.
            if is_backup:
                fingerprint = records.cluster_fingerprint(cluster.begin_backup().hash_key or b"")
            else:
                fingerprint = cluster.begin_empty_restore()
            is_other_cluster = state.record_cluster(
                cluster.status.get("cluster") or "", fingerprint
            )
            if not options.trust_state:
                copy_pass.check_not_emptied()
                check_same_servers(previous_server, server, is_other_cluster=is_other_cluster)

            if not is_backup:
                # The check reads all keys once more, so skip it if Redis obviously fits.
                free_bytes = cluster.free_bytes()
                if not 0 < redis.memory_bytes < free_bytes / 4:
                    copy_pass.check_free_space(free_bytes)
                for database, count in redis.key_counts.items():
                    if database >= records.DATABASE_COUNT:
                        tally.add_failure("values", count, f"meshlb has no database {database}")

            json_result.note_change()  # Each pass writes at least the state file.
            with tally.progress(source.count()):
                copy_pass.run(tally)
            for pattern in sorted(state.unmatched_patterns):
                tally.add_failure("values", 0, f"no key of {source.name} matches {pattern!r}")
    except RedisError as error:
        remedy = "; check --password-file" if isinstance(error, AuthenticationError) else ""
        raise click.ClickException(f"Redis: {str(error).rstrip('.')}{remedy}") from None
    except sqlite3.Error as error:
        is_busy = error.sqlite_errorcode == sqlite3.SQLITE_BUSY
        reason = "another copy is using it" if is_busy else error
        code = FAULTY_FILE if error.sqlite_errorcode == sqlite3.SQLITE_NOTADB else ""
        raise NodeRefusedError(f"--state {options.state}: {reason}", code=code) from None


def _read_or_create_key(
    options: CopyOptions, *, is_backup: bool = False, may_be_new: bool = False
) -> bytes:
    """Read `--key-file`. If the file is missing and `may_be_new`, return a new, unsaved key."""
    # All options but these two are for Redis.
    if any(options._replace(force=False, key_file=None)):
        raise CommandUsageError(
            "--state, --match, --trust-state, --password-file and --redis-… need a redis:// URL"
        )

    if (path := options.key_file) is not None and not os.path.lexists(path):
        if not may_be_new:
            advice = f", or for a new one run `meshlb keygen --output {path}`" if is_backup else ""
            raise CommandUsageError(
                f"{path}: there is no such file; name the key of that backup{advice}"
            )
        if node_folder := node_folder_of(path.parent):
            raise CommandUsageError(
                f"{path}: the node could get this key; keep it outside {node_folder}"
            )
        return base64.b64decode(new_secret())

    if options.key_file is not None:
        with suppress(ValueError):
            key = base64.b64decode(_read_secret(options.key_file), validate=True)
            if len(key) == CLUSTER_SECRET_BYTES:
                return key

    # There is no `--key-file`, or it does not hold a valid key.
    if not is_backup:
        raise CommandUsageError("expected --key-file with the key that `meshlb backup` was given")
    advice = "; for a first backup, name a new file" if may_be_new else ""
    raise CommandUsageError(
        f"expected --key-file with the key of the backup, as from `meshlb keygen`{advice}"
    )


def _read_secret(path: Path) -> str:
    """Return the key or password in a file, without surrounding white space."""
    with _reporting_file_errors(path), path.open("rb") as file:
        try:
            return text_of(path, file.read(SECRET_BYTES_MAX)).strip()
        except ValueError as error:
            raise CommandUsageError(str(error)) from None


@contextmanager
def _open_seekable(file_name: str) -> Iterator[IO[bytes]]:
    """Yield a file that can be read twice; a pipe is copied to the disk, still encrypted."""
    with nullcontext(sys.stdin.buffer) if file_name == "-" else open(file_name, "rb") as file:
        if file.seekable():
            yield file
        else:
            with tempfile.TemporaryFile() as copy:
                shutil.copyfileobj(file, copy)
                yield copy


@contextmanager
def _reporting_file_errors(name: object) -> Iterator[None]:
    """Turn an `OSError` in the block into an error message that begins with `name`."""
    try:
        yield
    except OSError as error:
        raise file_error(f"{name}: {error.strerror or error}", error) from None
