"""A new node on this machine: its files, and its start.

Nothing is written until all files are valid, so a corrected command can simply be run again.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.setup.node_files import (
    CONFIG,
    HOME,
    PUBLIC,
    Files,
    report_shared,
    share_named_files,
    writing_files,
)

if TYPE_CHECKING:
    from meshlb.config import Settings

UNIT: Final = "meshlb.service"

START_S_MAX: Final = 120.0
"""How long systemd may take to stop the node, or to start one that makes no progress."""

REASON_LINES: Final = 3
"""How many lines of the node's log are shown if it does not start."""


@contextmanager
def new_node(folder: Path, files: Files) -> Iterator["Settings"]:
    """Write the files of a node, private to it, and start it if it has a systemd unit.

    `files` maps each name, including the configuration's, to a mode and the content. The block
    gets the node's settings; an error raised there leaves everything as it was.

    Raises:
        NodeRefusedError, CommandUsageError: the node cannot be set up; nothing was written.
    """
    from meshlb.config import json_schema, load
    from meshlb.config.drafts import DraftPath
    from meshlb.errors import ConfigError

    config = folder / CONFIG
    new_folders = [each for each in (folder, *folder.parents) if not os.path.exists(each)]
    is_linked = files[CONFIG][1].startswith(json_schema.LINK.encode())
    if is_linked and not os.path.lexists(folder / json_schema.FILE_NAME):
        files = {**files, json_schema.FILE_NAME: (PUBLIC, json_schema.render().encode())}
    try:
        if taken := [name for name in files if _is_another(folder / name, files[name][1])]:
            raise NodeRefusedError(
                f"{folder} already has {', '.join(taken)} from another node; nothing was changed."
                " Start that node, or move its files away"
            )
        folder.mkdir(parents=True, exist_ok=True)
        with writing_files(folder, files, is_for_node=True):
            settings = load(DraftPath(config))
            if is_service(config):
                _check_ports(settings)
            yield settings
    except BaseException as error:
        for each in new_folders:
            with suppress(OSError):
                each.rmdir()
        if isinstance(error, ConfigError):
            raise CommandUsageError(
                "\nmeshlb: ".join([*error.faults, "nothing was written"])
            ) from None
        if isinstance(error, OSError):
            reason = f"{error.filename or folder}: {error.strerror or error}"
            raise NodeRefusedError(f"{reason}; nothing was written") from None
        raise
    report_shared(share_named_files(folder, config))
    _start(config)


def has_node(folder: Path) -> bool:
    """Complete an interrupted write, and return whether the set-up in `folder` is complete.

    A set-up whose systemd unit is not active counts as incomplete, so a command may resume it.
    """
    from meshlb.config.drafts import recover

    config = folder / CONFIG
    with suppress(OSError):
        recover(config)
    return os.path.exists(config) and not (is_service(config) and not _is_active())


def refuse_second(folder: Path) -> None:
    """Raise `NodeRefusedError` if a node is already set up in `folder`."""
    config = folder / CONFIG
    if has_node(folder):
        raise NodeRefusedError(
            f"{config} already exists: this machine has a node. `meshlb invite` prints a token with"
            " which other machines can join it"
        )


def next_step(home: Path = HOME) -> str:
    """Return advice for a user whose local node does not respond."""
    if os.path.exists(home) and not os.access(home, os.R_OK | os.X_OK):
        return (
            f"{home} is readable only by root and the node: run this as root, or give a node's"
            " address with --admin"
        )
    if not os.path.exists(home / CONFIG):
        return (
            "this machine has no node yet: `meshlb init --backend HOST:PORT` starts a new cluster,"
            " and `meshlb join TOKEN` joins one; use --admin for a node on another machine"
        )
    if is_service(home / CONFIG):
        return f"`systemctl start {UNIT}` starts the node, and `systemctl status {UNIT}` says more"
    return f"`meshlb run {home / CONFIG}` starts the node"


def _is_another(path: Path, content: bytes) -> bool:
    return os.path.exists(path) and path.read_bytes() != content


def is_service(config: Path) -> bool:
    """Return whether this configuration belongs to an installed systemd unit."""
    systemctl = shutil.which("systemctl")
    if systemctl is None or not Path("/run/systemd/system").is_dir() or config.parent != HOME:
        return False
    return subprocess.run([systemctl, "cat", UNIT], capture_output=True).returncode == 0


def _is_active() -> bool:
    """Return whether systemd runs the node, or is about to."""
    done = subprocess.run(["systemctl", "is-active", UNIT], capture_output=True, text=True)
    return done.stdout.strip() not in ("inactive", "failed")


def _check_ports(settings: "Settings") -> None:
    """Refuse addresses that this machine does not have, and ports that are in use."""
    from meshlb.errors import ListenError
    from meshlb.node.listening import missing_addresses, try_out

    try:
        try_out(settings)
    except ListenError as error:
        who = "; `ss -ltnup` shows which process has it" if "in use" in str(error) else ""
        if click.get_current_context().command.name != "init" and (
            missing := missing_addresses(settings)
        ):
            who += f"; if it is a member's address, add {missing[0]}=NEW to this command"
        raise NodeRefusedError(f"{error}{who}. Nothing was written") from None


def _start(config: Path) -> None:
    """Start the node if it has a systemd unit, or print how to start it."""
    if not is_service(config):
        click.echo(f"{config} is written; start the node with: meshlb run {config}", err=True)
        return
    start_service(config, "enable")
    _flush_enabling()  # A set-up is not resumed once its node has run.
    start_service(config, "start")
    click.echo(f"{config} is written, and the node is started", err=True)


def _flush_enabling() -> None:
    """Flush the link that starts the node at boot, which `systemctl` leaves in the cache."""
    from meshlb.store.files import flush_names

    with suppress(OSError):
        flush_names(Path("/etc/systemd/system/multi-user.target.wants"))


def disable_service() -> bool:
    """Disable the systemd unit and wait for the node to exit; return False if systemd refuses."""
    if subprocess.run(["systemctl", "--quiet", "--no-ask-password", "disable", UNIT]).returncode:
        return False
    _flush_enabling()
    deadline = time.monotonic() + START_S_MAX
    while _is_active() and time.monotonic() < deadline:
        time.sleep(0.2)
    return True


def _wait_for_start(systemctl: "subprocess.Popen[bytes]") -> bool:
    """Wait for as long as the node's start advances, and return whether it has succeeded."""
    from meshlb.net.start_progress import StartProgress

    progress = None
    while True:
        with suppress(subprocess.TimeoutExpired):
            return systemctl.wait(START_S_MAX) == 0
        if progress is None:
            show = ["systemctl", "show", "--property=MainPID", "--value", UNIT]
            progress = StartProgress(int(subprocess.run(show, capture_output=True).stdout or 0))
        if not progress.pid or not progress.has_advanced():
            return False


def start_service(config: Path, *verb: str) -> None:
    """Run `systemctl VERB` for the node; if that fails, show its log and raise an error."""
    with subprocess.Popen(["systemctl", *verb, UNIT]) as systemctl:
        try:
            if _wait_for_start(systemctl):
                return
        finally:
            systemctl.kill()
    log = ["journalctl", "--quiet", f"--unit={UNIT}", f"--lines={REASON_LINES}", "--output=cat"]
    with suppress(OSError):
        subprocess.run([*log, "--no-pager"], stdout=2)
    raise NodeRefusedError(
        f"{config} is written, but the node did not start: see above. After fixing that, run"
        f" `systemctl restart {UNIT}`"
    )
