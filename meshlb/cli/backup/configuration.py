"""Saves a node's configuration files in a backup, and starts a new cluster from them.

A backup gets the files that are in force, that is, the content that the node is running with. If an
operator has edited a file without reloading, the node supplies the earlier content.

The files are held as `InvitationFiles`, the same bundle that `meshlb join` receives. Its `content`
maps each file's relative name to `(mode, bytes)`, `config` names the main file, and `own` is the
saved node's host. The option `node.own_file` may name a second configuration file, for the options
that differ between nodes.
"""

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
    collect_node_files,
    pack_files,
    unpack_files,
)
from meshlb.cli import own_node
from meshlb.cli.backup.archive import ArchiveError, Section
from meshlb.cli.backup.cluster_store import ClusterStore
from meshlb.cli.backup.tally import Tally
from meshlb.cli.client import AdminClient, ClientTls
from meshlb.cli.exit_codes import IncompleteChangeError, echo
from meshlb.cli.options import read_token, with_local_node_certificate
from meshlb.cli.setup.config_editing import Renumbering, with_option
from meshlb.cli.setup.joining import init_from_member_files
from meshlb.cli.setup.new_node import has_node, has_systemd_unit
from meshlb.cli.setup.node_files import CONFIG_FILE, ENVIRONMENT_FILE
from meshlb.cli.setup.site_addresses import TAKE_ADDRESSES_HINT, describe_conflicts
from meshlb.config import Settings, includes, load, paths
from meshlb.config.attached_files import all_named_files, files_needed_by, path_inside
from meshlb.config.credential_files import digest_of, history_path
from meshlb.config.file import ConfigFile
from meshlb.config.kept_files import proof_of_reading
from meshlb.config.listed_addresses import floating_addresses_in
from meshlb.config.loader import read_merged_document, read_secrets
from meshlb.config.own_file import merge_own_document
from meshlb.config.values.include_patterns import patterns_in
from meshlb.errors import ConfigError
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import Address
from meshlb.net.sockets.tcp import can_bind
from meshlb.text.saved_files import text_of
from meshlb.wire.backup import PAGE_BYTES, CopyOutcome


def files_in_force(folder: Path, store: ClusterStore, tally: Tally) -> InvitationFiles:
    """Return the files in `folder` as the node runs with them, or raise `ArchiveError`."""
    config = folder.absolute() / CONFIG_FILE
    with suppress(ConfigError, OSError, ValueError):
        if (files := _read_if_unedited(config, store)) is not None:
            return files

    # The files on disk have been edited, or cannot be loaded any more.
    try:
        files = _read_before_edits(config, store)
    except (ConfigError, OSError, ValueError) as error:
        raise ArchiveError(
            f"no backup was made, as it would lack the configuration in force: {error}. Undo or"
            f" apply the change in {folder}; for only the sessions, use --admin without --folder"
        ) from None
    remark = f"the backup has the files that are in force, without the later edits in {folder}"
    tally.add_remark(remark, lacks_edits=True)
    return files


def _read_if_unedited(config: Path, store: ClusterStore) -> InvitationFiles | None:
    """Return the files on disk if the node runs with exactly these; otherwise None."""
    # The guard refuses a file that another user has chosen, as by a link, but may not read.
    cluster_settings = load(config, guard_foreign_paths=True).cluster
    if cluster_settings is None:
        return None
    files = collect_node_files(config, (cluster_settings.advertise or cluster_settings.bind).host)
    is_config_unedited = (
        ConfigFile(config).digest_on_disk().hex() == store.status["config"]["digest"]
    )
    return files if is_config_unedited and not _edited_names(files, store) else None


def _edited_names(files: InvitationFiles, store: ClusterStore) -> list[str]:
    """Return the names of those `files` whose content differs from what the node is using."""
    digests = {name: digest_of(content) for name, (_, content) in files.content.items()}
    return store.files_not_in_force(digests)


def _read_before_edits(config: Path, store: ClusterStore) -> InvitationFiles:
    """Fetch the configuration and the edited files from the node, and read the rest from disk."""
    folder = config.parent
    on_disk = collect_node_files(config, "")
    config_in_force = _fetch_from_node([CONFIG_FILE], on_disk, store)

    # Keep from the disk what the edited configuration does not name: the files for commands, such
    # as `environment`. `files` shares `content`, so it also gets the additions below.
    content = {
        name: on_disk.content[name] for name in on_disk.content.keys() - files_needed_by(config)
    }
    files = config_in_force._replace(content=content)
    content |= config_in_force.content

    # Read the files that the configuration in force names. A credential may have a history file,
    # which lists the values that it has replaced; read that too. Private keys that each machine has
    # for itself are not saved.
    machine_keys = files.per_machine_keys(folder)
    for path in map(Path, missing_files(files, folder)):
        is_shared = (
            path.is_relative_to(folder) and os.path.relpath(path, folder) not in machine_keys
        )
        if is_shared and not path.is_dir():
            for path_to_read in path, *filter(Path.exists, [history_path(path)]):
                with open_to_read(path_to_read) as file:
                    mode = os.fstat(file.fileno()).st_mode & 0o777
                    content[os.path.relpath(path_to_read, folder)] = mode, file.read()

    # Some of those may have been edited too.
    if edited := _edited_names(files, store):
        content |= _fetch_from_node(edited, files, store).content
    _check_disk_only_files(files, config)
    return files.without_per_machine_keys(folder)


def _fetch_from_node(
    names: list[str], on_disk: InvitationFiles, store: ClusterStore
) -> InvitationFiles:
    """Fetch from the node the content in force of the files `names`, or raise `ValueError`.

    With each name goes a proof that this command can read that file on the disk. With the main
    file, the node also returns its included files and its `own_file`.
    """
    proofs = {name: proof_of_reading(on_disk.content[name][1]) for name in names}
    files = unpack_files(store.files_before_edits(proofs))
    if not_returned := sorted(proofs.keys() - files.content.keys()):
        raise ValueError(f"the node uses another content of {', '.join(not_returned)}")
    return files


def _check_disk_only_files(files: InvitationFiles, config: Path) -> None:
    """Validate the files that are saved as they are on disk, because the node keeps no copy.

    A `secrets_file` is checked in any case. The rest is checked by loading the configuration.
    That reads from the disk, so it is only done if no file but the main one has been edited.
    """
    folder = config.parent
    config_document = _merged_config(files, config.parent)
    for _, name in paths.find(config_document, "cluster.secrets_file"):
        read_secrets(folder / str(name))

    other_files = {
        name: content for name, (_, content) in files.content.items() if name != CONFIG_FILE
    }
    patterns = includes.pushed_patterns(files.content[CONFIG_FILE][1])
    new_includes = {*includes.find(patterns, folder)} - {*other_files}
    if not new_includes and all(
        ConfigFile(folder / name).has_content(content) for name, content in other_files.items()
    ):
        load(config, files.content[CONFIG_FILE][1], guard_foreign_paths=True)


def file_frames(files: InvitationFiles, tally: Tally) -> Iterator[tuple[Section, bytes]]:
    """Yield the frames of a backup that hold these files."""
    packed = pack_files(files)
    for start in range(0, len(packed), PAGE_BYTES):
        yield Section.FILES, packed[start : start + PAGE_BYTES]
    tally.add("files", {CopyOutcome.COPIED: len(files.content)})


def missing_files(files: InvitationFiles, folder: Path) -> list[str]:
    """Return the paths and patterns that a node in `folder` needs in addition to `files`."""
    config_document = _merged_config(files, folder)
    include_patterns = [
        os.path.relpath(folder / pattern, folder) for pattern in patterns_in(config_document)
    ]
    included_documents = map(
        files.document, includes.matching_names(files.content, include_patterns)
    )
    referenced = [
        name
        for document in (config_document, *included_documents)
        for name in all_named_files(document)
    ]
    # A backup cannot have the files that an `include` pattern finds outside the folder.
    referenced += [pattern for pattern in include_patterns if path_inside(pattern, folder) is None]
    needed = {os.path.normpath(folder / name) for name in referenced}
    return sorted(path for path in needed if os.path.relpath(path, folder) not in files.content)


def check_init(
    files: InvitationFiles | None, folder: Path, address_changes: Renumbering | None, tally: Tally
) -> None:
    """Report what `restore --init` needs in addition to the backup.

    If `address_changes` (the OLD=NEW arguments) is None, assume an empty machine. Otherwise check
    this machine, and raise `ArchiveError` if it lacks anything.
    """
    needs = ["a backup that has the configuration"]
    if files is not None:
        missing_paths = missing_files(files, folder)
        hosts = _extra_bind_addresses(files, folder)
        missing_paths += _required_folders(_merged_config(files, folder), folder)
        if address_changes is not None:
            # Drop the files that this machine has, and the addresses that it can bind.
            missing_paths = [
                path for path in missing_paths if not (os.path.exists(path) or glob(path))
            ]
            hosts = [
                host
                for host in hosts
                if not can_bind(Address(str(address_changes.get(ip_address(host), host)), 0))
            ]
        needs = [*missing_paths, *(f"{host}=NEW" for host in hosts)]

    message = f"--init would not work without {', '.join(needs)}" if needs else "--init would work"
    if needs and address_changes is not None:
        raise ArchiveError(message)
    tally.add_remark(message, init_needs=needs)


def warn_of_conflicts(
    files: InvitationFiles, folder: Path, address_changes: Renumbering, tally: Tally
) -> None:
    """Warn if `restore --init` on this machine would now refuse the floating addresses.

    It refuses these virtual IPs if another machine already answers for them.
    """
    if os.path.exists(folder / CONFIG_FILE):
        return  # This machine has a node, so `--init` would add no address.
    if conflict := _address_conflict(files, folder, address_changes):
        warning = f"on this machine, however, --init is refused for as long as {conflict}"
        tally.add_remark(f"warning: {warning}", warnings=[warning])


def _address_conflict(files: InvitationFiles, folder: Path, address_changes: Renumbering) -> str:
    """Return which machines use the floating addresses, and what to do; empty if none does."""
    saved_ips = [address.ip for address in floating_addresses_in(_merged_config(files, folder))]
    conflicts = describe_conflicts([ip_interface(address_changes.get(ip, ip)) for ip in saved_ips])
    if not conflicts:
        return ""
    return (
        f"{conflicts}. Leave the addresses out with --without-floating, or replace each with"
        f" OLD=NEW; {TAKE_ADDRESSES_HINT}"
    )


def without_floating_addresses(files: InvitationFiles, folder: Path) -> InvitationFiles:
    """Return the files without the option `cluster.addresses`, which lists the virtual IPs."""
    content = dict(files.content)
    for name in (files.config, files.own_file_name(folder)):
        if floating_addresses_in(files.document(name)):
            mode, saved_content = content[name]
            text = with_option(text_of(Path(name), saved_content), "cluster.addresses", None)
            content[name] = mode, text.encode()
    return files._replace(content=content)


def _merged_config(files: InvitationFiles, folder: Path) -> dict[str, Any]:
    """Return the parsed main file, overlaid with the file that `node.own_file` names."""
    config_document = files.document(files.config)
    merge_own_document(config_document, files.document(files.own_file_name(folder)))
    return config_document


def _required_folders(config_document: dict[str, Any], folder: Path) -> list[str]:
    """Return the folders that logs and buffers need, except for those that a start creates."""

    def configured_paths(*patterns: str) -> Iterator[Path]:
        """Yield the path in each option that matches one of `patterns`."""
        for pattern in patterns:
            for option_path, raw in paths.find(config_document, pattern):
                with suppress(ValueError):
                    path = paths.at(Settings, option_path).read(raw, folder)
                    if isinstance(path, Path):
                        yield path

    log_folders = {
        log.parent for log in configured_paths("redis.access_log", "listener.*.access_log")
    }
    present = {folder, Path("/dev"), Path("/var/log/meshlb"), *configured_paths("node.data_dir")}
    return sorted(map(str, log_folders.union(configured_paths("node.buffers.directory")) - present))


def _extra_bind_addresses(files: InvitationFiles, folder: Path) -> list[str]:
    """Return the lost machine's IP addresses for which `--init` needs an OLD=NEW argument.

    These are the specific addresses that the configuration binds, except for the floating ones and
    for the node's own address, which `--init` replaces automatically.
    """
    config_document = _merged_config(files, folder)
    own_file_values = {*paths.texts(files.document(files.own_file_name(folder)))}
    floating = {address.ip for address in floating_addresses_in(config_document)}
    binds = [
        value
        for key in ("*.bind", "listener.*.bind")
        for _, value in paths.find(config_document, key)
    ]

    hosts = set()
    for bind in paths.texts(binds):
        with suppress(ValueError):  # It is a Unix socket.
            host = ip_address(Address.parse(bind).host)
            is_replaced = bind in own_file_values and str(host) == files.own
            if not (host.is_unspecified or host.is_loopback or host in floating or is_replaced):
                hosts.add(str(host))
    return sorted(hosts)


def ensure_first_node(
    files: InvitationFiles | None,
    folder: Path,
    address: str | None,
    address_changes: Renumbering,
    client: AdminClient,
    *,
    take_addresses: bool,
) -> AdminClient:
    """Start a node with these files, unless `folder` has one; return a client for that node.

    `address` is this machine's IP address; None detects it. With `take_addresses`, the floating
    addresses are used even if another machine answers for them.
    """
    sources = map(click.get_current_context().get_parameter_source, ("admin", "token_file"))
    has_explicit_admin_options = ParameterSource.COMMANDLINE in sources
    # A set-up whose service is not running is resumed. But if the service has a database, it has
    # run before, and so was stopped on purpose.
    has_run = bool(glob("/var/lib/meshlb/data.mdb") or glob("/var/lib/meshlb/*/data.mdb"))
    may_resume_setup = not (has_explicit_admin_options or files is None or has_run)
    if has_node(folder) or (not may_resume_setup and os.path.exists(folder / CONFIG_FILE)):
        if files is not None:
            _warn_if_floating_differs(files, folder)
        if has_explicit_admin_options:
            return client
        return _client_for_folder(folder) or client

    if files is None:
        raise ArchiveError(
            "this backup has no configuration; start a node with its old files, and restore there"
        )
    if not take_addresses and (conflict := _address_conflict(files, folder, address_changes)):
        raise ArchiveError(
            f"expected unused floating addresses, but {conflict}. Nothing was written"
        )

    init_from_member_files(files, folder, address, address_changes)
    # Without systemd, the operator has to start the node.
    if not has_systemd_unit(folder / CONFIG_FILE):
        raise IncompleteChangeError("once the node runs, repeat this command to load the sessions")
    return _client_for_folder(folder) or client


def _warn_if_floating_differs(files: InvitationFiles, folder: Path) -> None:
    """Warn if only one of the existing configuration and `files` has floating addresses."""
    with suppress(ConfigError):
        node_has_floating = bool(floating_addresses_in(read_merged_document(folder / CONFIG_FILE)))
        if node_has_floating != bool(floating_addresses_in(_merged_config(files, folder))):
            echo(
                f"meshlb: warning: the node keeps {folder / CONFIG_FILE}, which has"
                f" {'' if node_has_floating else 'no '}floating addresses; change"
                " `cluster.addresses` there",
                err=True,
            )


def _client_for_folder(folder: Path) -> AdminClient | None:
    """Return a client for the node that the environment file in `folder` names, if it does."""
    variables = own_node.read_variables(str(folder / ENVIRONMENT_FILE))
    admin, token_file = map(variables.get, own_node.ADMIN_AND_TOKEN_VARIABLES)
    if admin is None:
        return None
    # With this, the token and the certificate are only read if those who can write the environment
    # file may read them too.
    click.get_current_context().meta[own_node.ENVIRONMENT_FILE_META_KEY] = folder / ENVIRONMENT_FILE
    ca = variables.get(own_node.CA_VARIABLE)
    tls = with_local_node_certificate(ClientTls(Path(ca) if ca else None))
    return AdminClient(admin, token=token_file and read_token(Path(token_file)), tls=tls)
