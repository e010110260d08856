"""Finds out beforehand whether a node needs an upgrade, and what would make that fail.

For example, the installed release may reject the configuration, or a new port may be in use. The
checks change nothing.
"""

import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from meshlb import __version__
from meshlb.config import Settings, load
from meshlb.config.changes import Difference, differences
from meshlb.config.checks import Document
from meshlb.config.loader import read_without_marked_lines
from meshlb.config.releases import UNKNOWN_TO, unknown_options, unknown_syntax
from meshlb.errors import ConfigError
from meshlb.files.disk_threads import in_own_thread
from meshlb.node.listening import unusable_new_ports
from meshlb.node.upgrade.new_program import upgrade_command

PROGRAM_S_MAX: Final = 60.0
"""How long the installed program may take to print its version and to check the files."""


class UpgradeCheck(NamedTuple):
    """What an upgrade would do; the fields are those of `UpgradeReport`."""

    installed: str = ""
    """The version of the installed program; empty if it is unknown."""
    has_changes: bool = False
    """Whether the configuration file has changes that a reload cannot apply."""
    faults: Sequence[str] = ()
    """The reasons why the upgrade would fail."""


def obstacles(old: Settings, new: Settings, changes: Iterable[Difference]) -> Iterator[str]:
    """Yield the reasons why an upgrade of one node cannot apply these changes of its settings."""
    # `restart_steps` is empty unless not even an upgrade can apply the change.
    yield from (f"{change}; {change.restart_steps}" for change in changes if change.restart_steps)
    yield from unusable_new_ports(old, new)


async def check_installed(path: Path, settings: Settings) -> UpgradeCheck:
    """Check whether the installed program could take over with the configuration at `path`.

    `settings` are those with which the node runs now.
    """

    def compare() -> UpgradeCheck:
        new = load(path)
        beyond_reload = [change for change in differences(settings, new) if change.needs_restart]
        return UpgradeCheck(
            installed, bool(beyond_reload), [*obstacles(settings, new, beyond_reload)]
        )

    installed = ""
    try:
        with trio.fail_after(PROGRAM_S_MAX):
            version_output = await _run_installed("--version")
            installed = version_output.partition("version ")[2].split(",")[0].strip()
            # If it is this very release, `compare` checks the file in this process.
            if installed != __version__:
                await _run_installed("check", str(path))
    except ConfigError as error:
        prefix = f"meshlb {installed} refuses" if installed else "the installed program fails:"
        return UpgradeCheck(installed, faults=[f"{prefix} {fault}" for fault in error.faults])
    except (OSError, trio.TooSlowError) as error:
        reason = str(error) or f"no result within {PROGRAM_S_MAX:g} s"
        return UpgradeCheck(faults=[f"the installed program does not run: {reason}"])

    try:
        return await in_own_thread(compare)
    except ConfigError as error:
        # If another release is installed, it has accepted the file above, and may know more
        # options than this one.
        faults = _faults_with_path(path, error) if installed == __version__ else ()
        return UpgradeCheck(installed, faults=faults)


async def check_release(path: Path, release: str) -> UpgradeCheck:
    """Check whether an earlier `release`, which need not be installed, accepts the file."""
    # `UNKNOWN_TO` lists, for each release, the options that it does not have yet.
    if release not in UNKNOWN_TO:
        return UpgradeCheck(faults=[f"meshlb {__version__} does not know the options of {release}"])

    syntax_faults: list[str] = []  # These have their file and line already.

    def check_as_it_reads(_document: Document, _directory: Path) -> Iterator[str]:
        document, texts = read_without_marked_lines(path.absolute())
        syntax_faults.extend(unknown_syntax(release, texts))
        return unknown_options(release, document)

    try:
        await in_own_thread(partial(load, path, extra_check=check_as_it_reads))
    except ConfigError as error:
        return UpgradeCheck(faults=[*syntax_faults, *_faults_with_path(path, error)])
    return UpgradeCheck(faults=syntax_faults)


def _faults_with_path(path: Path, error: ConfigError) -> list[str]:
    """Return the faults of `error`, each beginning with a file: `path`, unless it has its own."""
    return [fault if fault.startswith("/") else f"{path}, {fault}" for fault in error.faults]


async def _run_installed(*arguments: str) -> str:
    """Run the installed program, and return its output; on failure, raise `ConfigError`."""
    command = upgrade_command()
    # Drop this process's own arguments from the end of the command.
    program = command[: len(command) - len(sys.argv[1:])]
    try:
        completed = await trio.run_process(
            [*program, *arguments], capture_stdout=True, capture_stderr=True
        )
    except subprocess.CalledProcessError as error:
        lines = error.stderr.decode(errors="replace").splitlines()
        own_messages = [
            line.removeprefix("meshlb: ") for line in lines if line.startswith("meshlb: ")
        ]
        raise ConfigError(
            own_messages or lines[-1:] or [f"exit status {error.returncode}"]
        ) from None
    return completed.stdout.decode(errors="replace")
