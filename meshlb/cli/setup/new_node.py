"""Writes the files of a new node on this machine, and starts it through systemd.

`meshlb init` and `meshlb join` use this. Nothing is put in place until all files are valid, so a
corrected command can simply be run again.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import click

from meshlb.cli import json_result
from meshlb.cli.exit_codes import (
    FAULTY_CONFIGURATION,
    IncompleteChangeError,
    NodeRefusedError,
    file_error,
)
from meshlb.cli.setup.node_files import (
    CONFIG_FILE,
    DEFAULT_FOLDER,
    PUBLIC_MODE,
    Files,
    grant_access_to_named_files,
    report_granted_access,
    writing_files,
)
lazy from meshlb.config import Settings, json_schema, load, required_lines
lazy from meshlb.config.drafts import DraftPath, recover
lazy from meshlb.config.loader import read_merged_document
lazy from meshlb.errors import ConfigError, ListenError
lazy from meshlb.files.atomic_writes import fsync_directory
lazy from meshlb.net.start_progress import StartProgress
lazy from meshlb.node.listening import check_bindable, missing_addresses

SYSTEMD_UNIT: Final = "meshlb.service"

START_S_MAX: Final = 120.0
"""How long systemd may take to stop the node, or to start one that makes no progress."""

LOG_LINES_SHOWN: Final = 3
"""How many lines of the node's log are shown if it does not start."""


@contextmanager
def new_node(folder: Path, files: Files, *, is_restore: bool = False) -> Iterator[Settings]:
    """Write the files of a node, private to it, and start it if it has a systemd unit.

    `files` maps the name of each file, including the configuration, to its mode and content. The
    block gets the node's settings while the files are still temporary drafts. An error raised there
    leaves everything as it was; otherwise the node starts when the block ends.

    Raises:
        NodeRefusedError, CommandUsageError: the node cannot be set up; nothing was written.
        IncompleteChangeError: `is_restore` is set, and the files lack a line that this release
            requires. They were written, since nobody can correct them within a backup.
    """
    config = folder / CONFIG_FILE
    new_folders = [
        directory for directory in (folder, *folder.parents) if not os.path.exists(directory)
    ]
    # For editors, write the JSON Schema that the configuration's first line links to.
    _, config_content = files[CONFIG_FILE]
    links_to_schema = config_content.startswith(json_schema.SCHEMA_DIRECTIVE.encode())
    if links_to_schema and not os.path.lexists(folder / json_schema.FILE_NAME):
        files = {**files, json_schema.FILE_NAME: (PUBLIC_MODE, json_schema.render().encode())}

    try:
        # Identical files may exist, so that an interrupted set-up can be repeated.
        conflicts = [name for name in files if _has_other_content(folder / name, files[name][1])]
        if conflicts:
            raise NodeRefusedError(
                f"{folder} already has {', '.join(conflicts)} from another node; nothing was"
                " changed. Start that node, or move its files away"
            )
        folder.mkdir(parents=True, exist_ok=True)
        with writing_files(folder, files, is_for_node=True):
            draft = DraftPath(config)
            lacks_lines = is_restore and any(required_lines.faults(read_merged_document(draft)))
            if not lacks_lines:
                settings = load(draft)
                if has_systemd_unit(config):
                    _check_ports(settings)
                yield settings
    except BaseException as error:
        for directory in new_folders:
            with suppress(OSError):
                directory.rmdir()
        if isinstance(error, ConfigError):
            raise NodeRefusedError(
                "nothing was written", code=FAULTY_CONFIGURATION, faults=error.faults
            ) from None
        if isinstance(error, OSError):
            reason = f"{error.filename or folder}: {error.strerror or error}"
            raise file_error(f"{reason}; nothing was written", error) from None
        raise
    report_granted_access(grant_access_to_named_files(folder, config))
    if lacks_lines:
        raise IncompleteChangeError(
            f"the files are restored, but this release needs a change in them, which `meshlb check"
            f" {config}` names. Make it, start the node, and repeat this command to load the"
            " sessions"
        )
    _start(config)


def has_node(folder: Path) -> bool:
    """Return whether the set-up of a node in `folder` is complete.

    First this completes any write of the node's files that was interrupted. A set-up whose systemd
    unit is not active counts as incomplete, so that a command may resume it.
    """
    config = folder / CONFIG_FILE
    with suppress(OSError):
        recover(config)
    if not os.path.exists(config):
        return False
    return not has_systemd_unit(config) or _is_active()


def refuse_if_node_exists(folder: Path) -> None:
    """Raise `NodeRefusedError` if a node is already set up in `folder`."""
    config = folder / CONFIG_FILE
    if has_node(folder):
        raise NodeRefusedError(
            f"{config} already exists: this machine has a node. `meshlb invite` prints a token with"
            " which other machines can join it"
        )


def advice_for_unreachable_node(home: Path = DEFAULT_FOLDER) -> str:
    """Return advice for a user whose local node does not respond."""
    if os.path.exists(home) and not os.access(home, os.R_OK | os.X_OK):
        return (
            f"{home} is readable only by root and the node: run this as root, or give a node's"
            " address with --admin"
        )
    if not os.path.exists(home / CONFIG_FILE):
        return (
            "this machine has no node yet: `meshlb init --backend HOST:PORT` starts a new cluster,"
            " and `echo TOKEN | meshlb join -` joins one; use --admin for another machine's node"
        )
    if has_systemd_unit(home / CONFIG_FILE):
        return (
            f"`systemctl start {SYSTEMD_UNIT}` starts the node, and"
            f" `systemctl status {SYSTEMD_UNIT}` says more"
        )
    return f"`meshlb run {home / CONFIG_FILE}` starts the node"


def _has_other_content(path: Path, content: bytes) -> bool:
    return os.path.exists(path) and path.read_bytes() != content


def has_systemd_unit(config: Path) -> bool:
    """Return whether this configuration belongs to an installed systemd unit."""
    systemctl = shutil.which("systemctl")
    if (
        systemctl is None
        or not Path("/run/systemd/system").is_dir()
        or config.parent != DEFAULT_FOLDER
    ):
        return False
    return subprocess.run([systemctl, "cat", SYSTEMD_UNIT], capture_output=True).returncode == 0


def _is_active() -> bool:
    """Return whether systemd runs the node, or is about to."""
    result = subprocess.run(
        ["systemctl", "is-active", SYSTEMD_UNIT], capture_output=True, text=True
    )
    return result.stdout.strip() not in ("inactive", "failed")


def _check_ports(settings: Settings) -> None:
    """Refuse addresses that this machine does not have, and ports that are in use."""
    try:
        check_bindable(settings)
    except ListenError as error:
        hint = "; `ss -ltnup` shows which process has it" if "in use" in str(error) else ""
        # Except with `init`, the settings come from another machine, and may have its addresses.
        if click.get_current_context().command.name != "init":
            missing = missing_addresses(settings)
            if missing:
                hint += f"; if it is a member's address, add {missing[0]}=NEW to this command"
        raise NodeRefusedError(f"{error}{hint}. Nothing was written") from None


def _start(config: Path) -> None:
    """Start the node if it has a systemd unit, or print how to start it."""
    if not has_systemd_unit(config):
        click.echo(f"{config} is written; start the node with: meshlb run {config}", err=True)
        return
    run_systemctl(config, "enable")
    # Make the unit's enabling survive a power cut before the node runs: after that, the set-up is
    # not resumed.
    _sync_unit_link()
    run_systemctl(config, "start")
    click.echo(f"{config} is written, and the node is started", err=True)


def _sync_unit_link() -> None:
    """Sync the symlink that starts the node at boot to disk, which `systemctl` does not do."""
    with suppress(OSError):
        fsync_directory(Path("/etc/systemd/system/multi-user.target.wants"))


def disable_service() -> bool:
    """Disable the systemd unit and wait for the node to exit; return False if systemd refuses."""
    if subprocess.run(
        ["systemctl", "--quiet", "--no-ask-password", "disable", SYSTEMD_UNIT]
    ).returncode:
        return False
    _sync_unit_link()
    deadline = time.monotonic() + START_S_MAX
    while _is_active() and time.monotonic() < deadline:
        time.sleep(0.2)
    return True


def _wait_for_start(systemctl: subprocess.Popen[bytes]) -> bool:
    """Wait for `systemctl` as long as the node makes progress; return whether it succeeded."""
    progress = None
    while True:
        with suppress(subprocess.TimeoutExpired):
            return systemctl.wait(START_S_MAX) == 0
        # A whole `START_S_MAX` has passed. Keep waiting only if the node's process is still
        # advancing.
        if progress is None:
            show_pid_command = ["systemctl", "show", "--property=MainPID", "--value", SYSTEMD_UNIT]
            progress = StartProgress(
                int(subprocess.run(show_pid_command, capture_output=True).stdout or 0)
            )
        if not progress.pid or not progress.has_advanced():
            return False


def run_systemctl(config: Path, *verb: str) -> None:
    """Run `systemctl VERB` for the node; if that fails, show its log and raise an error."""
    json_result.note_change()
    with subprocess.Popen(["systemctl", *verb, SYSTEMD_UNIT]) as systemctl:
        try:
            if _wait_for_start(systemctl):
                return
        finally:
            systemctl.kill()
    log_command = [
        "journalctl",
        "--quiet",
        f"--unit={SYSTEMD_UNIT}",
        f"--lines={LOG_LINES_SHOWN}",
        "--output=cat",
    ]
    with suppress(OSError):
        subprocess.run([*log_command, "--no-pager"], stdout=2)
    raise NodeRefusedError(
        f"{config} is written, but the node did not start: see above. After fixing that, run"
        f" `systemctl restart {SYSTEMD_UNIT}`"
    )
