"""Finds out beforehand whether a node needs an upgrade, and what would make that fail.

For example, the installed release may reject the configuration, or a new port may be in use. The
checks change nothing.
"""

import math
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from meshlb import __version__
from meshlb.cluster.secrets import ClusterKeys
from meshlb.config import Settings, load
from meshlb.config.changes import Difference, differences
from meshlb.config.releases import UNKNOWN_TO, unknown_options
from meshlb.core.affinity.session_key import KeyRule
from meshlb.errors import ConfigError
from meshlb.files.disk_threads import in_own_thread
from meshlb.node.listening import unusable_new_ports
from meshlb.node.upgrade.new_program import upgrade_command

PROGRAM_S_MAX: Final = 60.0
"""How long the installed program may take to print its version and to check the files."""


class UpgradeCheck(NamedTuple):
    """What an upgrade would do; the fields are those of `UpgradeReport`."""

    installed: str = ""
    has_changes: bool = False
    faults: Sequence[str] = ()


def obstacles(old: Settings, new: Settings, found: Iterable[Difference]) -> Iterator[str]:
    """Yield why an upgrade of one node cannot apply the differences `found` in `new`."""
    yield from (f"{each}; {each.restart_steps}" for each in found if each.restart_steps)
    yield from unusable_new_ports(old, new)


async def check_installed(path: Path, settings: Settings) -> UpgradeCheck:
    """Ask the installed program about the file at `path`, for a node that runs with `settings`."""

    def compare() -> UpgradeCheck:
        new = load(path)
        late = [each for each in differences(settings, new) if each.needs_restart]
        return UpgradeCheck(installed, bool(late), [*obstacles(settings, new, late)])

    installed = ""
    try:
        with trio.fail_after(PROGRAM_S_MAX):
            installed = (await _output("--version")).partition("version ")[2].split(",")[0].strip()
            if installed != __version__:
                await _output("check", str(path))
    except ConfigError as error:
        whose = f"meshlb {installed} refuses" if installed else "the installed program fails:"
        return UpgradeCheck(installed, faults=[f"{whose} {fault}" for fault in error.faults])
    except (OSError, trio.TooSlowError) as error:
        reason = str(error) or f"no result within {PROGRAM_S_MAX:g} s"
        return UpgradeCheck(faults=[f"the installed program does not run: {reason}"])
    try:
        return await in_own_thread(compare)
    except ConfigError as error:  # Another release has accepted it, and may know more options.
        faults = _in_file(path, error) if installed == __version__ else ()
        return UpgradeCheck(installed, faults=faults)


async def check_release(path: Path, release: str) -> UpgradeCheck:
    """Check the file at `path` for an earlier `release`, which need not be installed."""
    if release not in UNKNOWN_TO:
        return UpgradeCheck(faults=[f"meshlb {__version__} does not know the options of {release}"])
    try:
        await in_own_thread(partial(load, path, also=partial(unknown_options, release)))
    except ConfigError as error:
        return UpgradeCheck(faults=_in_file(path, error))
    return UpgradeCheck()


def downgrade_warnings(
    release: str, keys: ClusterKeys | None, cookies: Iterable[KeyRule], unfinished: Iterable[str]
) -> Iterator[str]:
    """Yield warnings about a downgrade to `release`; `unfinished` names open rotations."""
    if release != "0.4.1":
        return
    if keys is not None and keys.retired_at_s:
        now_s = keys.clock_ms() / 1_000
        for advice in _cookie_advice(cookies, min(keys.retired_at_s, now_s + 1), now_s):
            yield f"meshlb {release} cannot read the cookies of a replaced secret, so {advice}"
    for label in unfinished:
        yield (
            f"meshlb {release} cannot continue a rotation, so clients may be locked out; first run"
            f" `meshlb keys rotate {label} --finish`"
        )


def _cookie_advice(rules: Iterable[KeyRule], retired_at_s: float, now_s: float) -> Iterator[str]:
    """Yield which clients may still depend on a retired secret's cookies, and what helps them."""
    valid = [rule for rule in rules if retired_at_s + (rule.max_age_s or math.inf) > now_s]
    if not valid:
        return
    until_s = retired_at_s + max(
        min(
            rule.max_age_s or math.inf,
            math.inf if rule.cookie.outlives_pin else rule.ttl_s + rule.reseal_s,
        )
        for rule in valid
    )
    idle = "clients that have not been back since may lose their backend"
    if until_s == math.inf:
        yield f"{idle}; some sessions never expire, so wait until your clients have been back"
    elif until_s > now_s:
        until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(until_s + 60))
        yield f"{idle}; if you can, wait until {until}"
    # Such clients keep their pins alive, and no node knows which cookie they have.
    yield (
        "clients that ignore new cookies, or have only kept a WebSocket or stream open since, may"
        " lose their backend however long you wait; to make the latter reconnect, first restart"
        " each node once"
    )


def _in_file(path: Path, error: ConfigError) -> list[str]:
    return [fault if fault.startswith("/") else f"{path}, {fault}" for fault in error.faults]


async def _output(*arguments: str) -> str:
    """Run the installed program; if it fails, raise `ConfigError` with its errors."""
    command = upgrade_command()
    program = command[: len(command) - len(sys.argv[1:])]
    try:
        ran = await trio.run_process(
            [*program, *arguments], capture_stdout=True, capture_stderr=True
        )
    except subprocess.CalledProcessError as error:
        lines = error.stderr.decode(errors="replace").splitlines()
        own = [line.removeprefix("meshlb: ") for line in lines if line.startswith("meshlb: ")]
        raise ConfigError(own or lines[-1:] or [f"exit status {error.returncode}"]) from None
    return ran.stdout.decode(errors="replace")
