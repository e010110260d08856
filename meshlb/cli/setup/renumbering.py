"""`meshlb join --renumber`: updates a node's files after machines get new IP addresses.

This needs no running node. It edits only this machine's own files, because an edit of the
configuration that all nodes share would count as a difference between the nodes. Every new address
is added to `cluster.join`, since the addresses of members that the node remembers may all be gone.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError, echo
from meshlb.cli.run import report
from meshlb.cli.setup.config_editing import Renumbering, old_addresses_in, renumbered, with_seeds
from meshlb.cli.setup.new_node import advice_for_unreachable_node, has_systemd_unit, run_systemctl
from meshlb.cli.setup.node_files import CONFIG_FILE, ENVIRONMENT_FILE, PUBLIC_MODE, writing_files
from meshlb.config import Settings, load
from meshlb.config.drafts import DraftPath
from meshlb.config.file import ConfigFile
from meshlb.config.loader import read_content
from meshlb.config.schema import binds_of
from meshlb.config.state_folder import with_state_folder
from meshlb.errors import ConfigError
from meshlb.files.existence import file_exists
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import Address
from meshlb.net.sockets.tcp import can_bind
from meshlb.node.listening import missing_addresses
from meshlb.text.saved_files import text_of


def renumber(folder: Path, pairs: Sequence[str]) -> None:
    """Put the new addresses into the node's files, and restart it if one of them is its own."""
    changes = parse_pairs(pairs)
    config = folder / CONFIG_FILE
    if not os.path.exists(config):
        raise CommandUsageError(
            f"{config}: there is no such file; {advice_for_unreachable_node(folder)}"
        )
    # Complete any replacement of the files that a crash has interrupted.
    ConfigFile(config).recover()
    try:
        before = load(config, guard_foreign_paths=True)
        with writing_files(folder, _new_files(before, config, changes), is_for_node=True):
            # This reads the new files before they are put in place, so an error changes nothing.
            after = load(DraftPath(config))
            _check_addresses(before, after, changes)
    except ConfigError as error:
        report(config, error)  # This exits.

    # With a per-node file, the shared configuration was not edited.
    if before.node.own_file and (stale := old_addresses_in(_read_text(config), changes)):
        echo(
            f"meshlb: warning: {config} still names {', '.join(stale)}; edit and push it", err=True
        )
    # With a temporary directory, a node forgets who the voters are when it restarts, and takes the
    # size of the cluster from the number of addresses in `join`.
    is_temporary = with_state_folder(after, config).node.data_dir is None
    if is_temporary:
        echo("meshlb: warning: list only present nodes in `join`, or set `cluster.size`", err=True)

    name = after.node.name
    host = _cluster_address(after).host
    has_new_address = {*changes.values()} & {*map(ip_address, _hosts(after))}
    if not has_new_address:
        # Renumbered members may not know this node's address, so it has to reload and find them.
        # Only a witness is reloaded automatically: the file of any other node may hold edits that
        # are meant for a later push.
        if after.cluster and after.cluster.witness and has_systemd_unit(config):
            # If the reload fails, the node runs on as before, and its log has been shown.
            with suppress(NodeRefusedError):
                run_systemctl(config, "try-reload-or-restart")
                echo(f"{name} stays at {host}, and now uses the new addresses")
                return
        echo(f"{name} stays at {host}; run `meshlb reload`, so that it finds the others")
    elif is_temporary:
        echo(f"{name} is now at {host}; run `meshlb upgrade`, as a restart would lose its sessions")
    elif has_systemd_unit(config):
        run_systemctl(config, "restart")
        echo(f"{name} is now at {host}, and was restarted")
    else:
        echo(f"{name} is now at {host}; restart its node")


def parse_pairs(pairs: Sequence[str]) -> Renumbering:
    """Parse words of the form OLD=NEW, or raise `CommandUsageError`."""
    changes = {}
    for pair in pairs:
        try:
            old, new = (ip_address(text.strip("[]")) for text in pair.split("="))
        except ValueError:
            raise CommandUsageError(
                f"expected two IP addresses without ports, as in 10.0.0.1=10.0.5.1, found {pair!r}"
            ) from None
        if old.version != new.version or old.is_unspecified or new.is_unspecified:
            raise CommandUsageError(f"{pair}: expected addresses of machines, in one IP version")
        changes[old] = new
    if len({*changes.values()}) < len(pairs):
        raise CommandUsageError("expected each old address, and each new one, only once")
    return changes


def _new_files(
    settings: Settings, config: Path, changes: Renumbering
) -> dict[str, tuple[int, bytes]]:
    """Return the per-node configuration and the `environment` file, with the new addresses."""
    path_to_edit = settings.node.own_file or config
    environment = config.with_name(ENVIRONMENT_FILE)
    # The node's user can choose this path, so don't let it make root write to another folder.
    if not path_to_edit.resolve().is_relative_to(config.parent.resolve()):
        raise NodeRefusedError(
            f"{path_to_edit} is not in {config.parent}; edit it, and restart the node"
        )
    cluster_address = _cluster_address(settings)
    reachable = (
        new for new in changes.values() if new.version == ip_address(cluster_address.host).version
    )
    seeds = [str(Address(str(new), cluster_address.port)) for new in reachable]
    texts = {path_to_edit: with_seeds(renumbered(_read_text(path_to_edit), changes), seeds)}
    if file_exists(environment):
        texts[environment] = renumbered(_read_text(environment), changes)
    return {str(path): (PUBLIC_MODE, text.encode()) for path, text in texts.items()}


def _check_addresses(before: Settings, after: Settings, changes: Renumbering) -> None:
    """Refuse files with which the node could not start, or not be reached."""
    old = _cluster_address(before)
    new = _cluster_address(after)
    if after.is_floating(new):
        raise NodeRefusedError(
            f"{new.host} is a floating address, which moves. Nothing was written"
        )
    # A node that binds a wildcard would start, but not be reachable at the address that it
    # advertises. That happens, for example, if a swap of two addresses is run a second time.
    if can_bind(old) and not can_bind(new):
        raise NodeRefusedError(
            f"this machine has {old.host}, and not {new.host}; if it is still to move, give it that"
            " address first. Nothing was written"
        )
    if missing := missing_addresses(after):
        are_all_new = {*map(ip_address, missing)} <= {*changes.values()}
        remedy = "give it that address first" if are_all_new else f"add {missing[0]}=NEW"
        if ip_address(missing[0]) in changes and not are_all_new:
            # The address was to be replaced, but is in the shared file, which is not edited.
            remedy = f"move the option that names it to {before.node.own_file}"
        raise NodeRefusedError(
            f"this machine does not have {', '.join(missing)}; {remedy}. Nothing was written"
        )


def _cluster_address(settings: Settings) -> Address:
    """Return the address at which the other members reach the node."""
    if settings.cluster is None:
        raise NodeRefusedError("this node has no [cluster]; edit its file, and restart it")
    return settings.cluster.advertise or settings.cluster.bind


def _hosts(settings: Settings) -> list[str]:
    """Return the addresses at which the node is reached."""
    return [_cluster_address(settings).host, *(address.host for address, _ in binds_of(settings))]


def _read_text(path: Path) -> str:
    try:
        return text_of(path, read_content(path, open_to_read))
    except ValueError as error:
        raise NodeRefusedError(str(error)) from None
