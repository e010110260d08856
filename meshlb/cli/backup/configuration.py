"""Saves a node's configuration files in a backup, and starts a new cluster from them."""

import os
from collections.abc import Iterator
from contextlib import suppress
from glob import glob
from ipaddress import ip_address, ip_interface
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from meshlb.admin.commands.invitations import (
    InvitationFiles,
    files_beside,
    pack_files,
    unpack_files,
)
from meshlb.cli import own_node
from meshlb.cli.backup.archive import ArchiveError, Section
from meshlb.cli.backup.cluster_store import ClusterStore
from meshlb.cli.backup.tally import Tally
from meshlb.cli.client import AdminClient, ClientTls
from meshlb.cli.exit_codes import IncompleteChangeError, echo
from meshlb.cli.options import token_in, with_own_certificate
from meshlb.cli.setup.joining import init_from
from meshlb.cli.setup.new_node import has_node, is_service
from meshlb.cli.setup.node_files import CONFIG, ENVIRONMENT
from meshlb.cli.setup.own_lines import Renumbering, with_option
from meshlb.cli.setup.site_addresses import TAKE_ANYWAY, describe_conflicts
from meshlb.config import Settings, includes, load, paths
from meshlb.config.attached_files import all_named, needed_by, place_of
from meshlb.config.credential_files import digest_of, history_path
from meshlb.config.file import ConfigFile
from meshlb.config.kept_files import proof_of_reading
from meshlb.config.listed_addresses import floating_in
from meshlb.config.loader import read_secrets, stated_in
from meshlb.config.own_file import lay_over
from meshlb.config.values.include_patterns import patterns_in
from meshlb.errors import ConfigError
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import Address
from meshlb.net.sockets.tcp import can_bind
from meshlb.text.saved_files import text_of
from meshlb.wire.backup import PAGE_BYTES, CopyOutcome


def files_in_force(folder: Path, store: ClusterStore, tally: Tally) -> InvitationFiles:
    """Return the files in `folder` as the node runs with them, or raise `ArchiveError`."""
    config = folder.absolute() / CONFIG
    with suppress(ConfigError, OSError, ValueError):
        if (files := _if_unedited(config, store)) is not None:
            return files
    try:
        files = _before_edits(config, store)
    except (ConfigError, OSError, ValueError) as error:
        raise ArchiveError(
            f"no backup was made, as it would lack the configuration in force: {error}. Undo or"
            f" apply the change in {folder}; for only the sessions, use --admin without --folder"
        ) from None
    line = f"the backup has the files that are in force, without the later edits in {folder}"
    tally.remark(line, lacks_edits=True)
    return files


def _if_unedited(config: Path, store: ClusterStore) -> InvitationFiles | None:
    """Return the files on disk, if the node runs with exactly these."""
    cluster = load(config, guarded=True).cluster
    if cluster is None:
        return None
    files = files_beside(config, (cluster.advertise or cluster.bind).host)
    is_same = ConfigFile(config).digest_now().hex() == store.status["config"]["digest"]
    return files if is_same and not _edited(files, store) else None


def _edited(files: InvitationFiles, store: ClusterStore) -> list[str]:
    return store.files_not_in_force({name: digest_of(it[1]) for name, it in files.content.items()})


def _before_edits(config: Path, store: ClusterStore) -> InvitationFiles:
    """Fetch the configuration and the edited files from the node, and read the others."""
    folder = config.parent
    on_disk = files_beside(config, "")
    texts = _fetch([CONFIG], on_disk, store)
    # The files for commands do not depend on the configuration.
    content = {name: on_disk.content[name] for name in on_disk.content.keys() - needed_by(config)}
    files = texts._replace(content=content)
    content |= texts.content
    own_keys = files.own_keys(folder)
    for path in map(Path, lacking_files(files, folder)):
        is_shared = path.is_relative_to(folder) and os.path.relpath(path, folder) not in own_keys
        if is_shared and not path.is_dir():
            for each in path, *filter(Path.exists, [history_path(path)]):
                with open_to_read(each) as file:
                    mode = os.fstat(file.fileno()).st_mode & 0o777
                    content[os.path.relpath(each, folder)] = mode, file.read()
    if edited := _edited(files, store):
        content |= _fetch(edited, files, store).content
    _check_from_disk(files, config)
    return files.without_own_keys(folder)


def _fetch(names: list[str], on_disk: InvitationFiles, store: ClusterStore) -> InvitationFiles:
    proofs = {name: proof_of_reading(on_disk.content[name][1]) for name in names}
    if (packed := store.files_before_edits(proofs)) is None:
        raise ValueError("a file was edited, and the node's release keeps no earlier content")
    files = unpack_files(packed)
    if unknown := sorted(proofs.keys() - files.content.keys()):
        raise ValueError(f"the node uses another content of {', '.join(unknown)}")
    return files


def _check_from_disk(files: InvitationFiles, config: Path) -> None:
    """Check the files of which the node has no copy, as far as the edits allow."""
    folder = config.parent
    stated = _stated(files, config.parent)
    for _, name in paths.find(stated, "cluster.secrets_file"):
        read_secrets(folder / str(name))
    others = {name: it[1] for name, it in files.content.items() if name != CONFIG}
    patterns = includes.shared_patterns(files.content[CONFIG][1])
    has_new_include = {*includes.find(patterns, folder)} - {*others}
    if not has_new_include and all(ConfigFile(folder / n).has(it) for n, it in others.items()):
        load(config, files.content[CONFIG][1], guarded=True)


def file_frames(files: InvitationFiles, tally: Tally) -> Iterator[tuple[Section, bytes]]:
    """Yield the frames with these files."""
    packed = pack_files(files)
    for start in range(0, len(packed), PAGE_BYTES):
        yield Section.FILES, packed[start : start + PAGE_BYTES]
    tally.add("files", {CopyOutcome.COPIED: len(files.content)})


def lacking_files(files: InvitationFiles, folder: Path) -> list[str]:
    """Return the paths and patterns that a node in `folder` needs in addition to `files`."""
    stated = _stated(files, folder)
    patterns = [os.path.relpath(folder / each, folder) for each in patterns_in(stated)]
    included = map(files.document, includes.among(files.content, patterns))
    named = [name for document in (stated, *included) for name in all_named(document)]
    named += [each for each in patterns if place_of(each, folder) is None]
    needed = {os.path.normpath(folder / name) for name in named}
    return sorted(each for each in needed if os.path.relpath(each, folder) not in files.content)


def check_init(
    files: InvitationFiles | None, folder: Path, changes: Renumbering | None, tally: Tally
) -> None:
    """Report what `restore --init` needs in addition to the backup.

    If `changes` (the OLD=NEW addresses) is None, assume an empty machine. Otherwise check this
    machine, and raise `ArchiveError` if it lacks anything.
    """
    needs = ["a backup that has the configuration"]
    if files is not None:
        lacking = lacking_files(files, folder)
        hosts = _further_addresses(files, folder)
        lacking += _folders_to_write(_stated(files, folder), folder)
        if changes is not None:
            lacking = [each for each in lacking if not (os.path.exists(each) or glob(each))]
            hosts = [
                host
                for host in hosts
                if not can_bind(Address(str(changes.get(ip_address(host), host)), 0))
            ]
        needs = [*lacking, *(f"{host}=NEW" for host in hosts)]
    line = f"--init would not work without {', '.join(needs)}" if needs else "--init would work"
    if needs and changes is not None:
        raise ArchiveError(line)
    tally.remark(line, init_needs=needs)


def warn_of_conflicts(
    files: InvitationFiles, folder: Path, changes: Renumbering, tally: Tally
) -> None:
    """Warn if `restore --init` would now refuse the floating addresses on this machine."""
    if os.path.exists(folder / CONFIG):
        return  # This machine has a node, so `--init` would add no address.
    if conflict := _address_conflict(files, folder, changes):
        warning = f"on this machine, however, --init is refused for as long as {conflict}"
        tally.remark(f"warning: {warning}", warnings=[warning])


def _address_conflict(files: InvitationFiles, folder: Path, changes: Renumbering) -> str:
    """Return which machines use the floating addresses, and what to do; empty if none does."""
    saved = [each.ip for each in floating_in(_stated(files, folder))]
    conflicts = describe_conflicts([ip_interface(changes.get(ip, ip)) for ip in saved])
    if not conflicts:
        return ""
    return (
        f"{conflicts}. Leave the addresses out with --without-floating, or replace each with"
        f" OLD=NEW; {TAKE_ANYWAY}"
    )


def without_floating(files: InvitationFiles, folder: Path) -> InvitationFiles:
    """Return the files without `cluster.addresses`."""
    content = dict(files.content)
    for name in (files.config, files.own_file(folder)):
        if floating_in(files.document(name)):
            mode, saved = content[name]
            text = with_option(text_of(Path(name), saved), "cluster.addresses", None)
            content[name] = mode, text.encode()
    return files._replace(content=content)


def _stated(files: InvitationFiles, folder: Path) -> dict[str, Any]:
    stated = files.document(files.config)
    lay_over(stated, files.document(files.own_file(folder)))
    return stated


def _folders_to_write(stated: dict[str, Any], folder: Path) -> list[str]:
    """Return the folders of logs and buffers, except for those that a start creates."""

    def named(*patterns: str) -> Iterator[Path]:
        for place, raw in (found for each in patterns for found in paths.find(stated, each)):
            with suppress(ValueError):
                if isinstance(path := paths.at(Settings, place).read(raw, folder), Path):
                    yield path

    needed = {
        log.parent
        for log in named("redis.access_log", "pubsub.access_log", "listener.*.access_log")
    }
    present = {folder, Path("/dev"), Path("/var/log/meshlb"), *named("node.data_dir")}
    return sorted(map(str, needed.union(named("node.buffers.directory")) - present))


def _further_addresses(files: InvitationFiles, folder: Path) -> list[str]:
    """Return the lost machine's addresses that are bound, and that `--init` does not replace."""
    stated, own = _stated(files, folder), {*paths.texts(files.document(files.own_file(folder)))}
    floating = {each.ip for each in floating_in(stated)}
    binds = [each for key in ("*.bind", "listener.*.bind") for _, each in paths.find(stated, key)]
    hosts = set()
    for bind in paths.texts(binds):
        with suppress(ValueError):  # It is a Unix socket.
            host = ip_address(Address.parse(bind).host)
            is_replaced = bind in own and str(host) == files.own
            if not (host.is_unspecified or host.is_loopback or host in floating or is_replaced):
                hosts.add(str(host))
    return sorted(hosts)


def first_node(
    files: InvitationFiles | None,
    folder: Path,
    address: str | None,
    changes: Renumbering,
    client: AdminClient,
    *,
    take_addresses: bool,
) -> AdminClient:
    """Start a node with these files, unless `folder` has one; return a client for that node."""
    sources = map(click.get_current_context().get_parameter_source, ("admin", "token_file"))
    is_typed = ParameterSource.COMMANDLINE in sources
    # A service that has run before was stopped on purpose, so its set-up is not resumed.
    may_resume = not (is_typed or files is None or os.path.exists("/var/lib/meshlb/data.mdb"))
    if has_node(folder) or (not may_resume and os.path.exists(folder / CONFIG)):
        if files is not None:
            _warn_of_other_floating(files, folder)
        return client if is_typed else _client_of(folder) or client
    if files is None:
        raise ArchiveError(
            "this backup has no configuration; start a node with its old files, and restore there"
        )
    if not take_addresses and (conflict := _address_conflict(files, folder, changes)):
        raise ArchiveError(
            f"expected unused floating addresses, but {conflict}. Nothing was written"
        )
    init_from(files, folder, address, changes)
    if not is_service(folder / CONFIG):
        raise IncompleteChangeError("once the node runs, repeat this command to load the sessions")
    return _client_of(folder) or client


def _warn_of_other_floating(files: InvitationFiles, folder: Path) -> None:
    """Warn if an earlier run has set the node up with, or without, floating addresses."""
    with suppress(ConfigError):
        has_some = bool(floating_in(stated_in(folder / CONFIG)))
        if has_some != bool(floating_in(_stated(files, folder))):
            echo(
                f"meshlb: warning: the node keeps {folder / CONFIG}, which has"
                f" {'' if has_some else 'no '}floating addresses; change `cluster.addresses` there",
                err=True,
            )


def _client_of(folder: Path) -> AdminClient | None:
    stated = own_node.stated(str(folder / ENVIRONMENT))
    admin, token = map(stated.get, own_node.PLACES)
    if admin is None:
        return None
    click.get_current_context().meta[own_node.NAMED_IN] = folder / ENVIRONMENT
    ca = stated.get(own_node.CA)
    tls = with_own_certificate(ClientTls(Path(ca) if ca else None))
    return AdminClient(admin, token=token and token_in(Path(token)), tls=tls)
