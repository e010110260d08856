"""Keeps `node.dns_command`, the only option that runs a program, under the machine's control.

The right to push a configuration or to invite a node must not become the right to run code. So only
a node's `own_file` may name the program, and a push cannot overwrite it, even by a log.
"""

import os
import sys
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from meshlb.config import paths
from meshlb.config.drafts import LEFT_OVER
from meshlb.config.schema import Settings
from meshlb.errors import ConfigError
from meshlb.text.saved_files import text_of

OPTION: Final = "node.dns_command"

CODE_ENDINGS: Final = (".py", ".pyc", ".pth", ".so", "pyvenv.cfg")
"""Files that Python loads; meshlb may be installed, or started, in the configuration's folder."""

LOG_ENDINGS: Final = (".log", "_log", "-log", ".jsonl", ".ndjson")


def refuse_in_common(document: Mapping[str, Any]) -> None:
    """Raise `ConfigError` if a document names the program before its `own_file` is merged in."""
    if any(paths.find(document, OPTION)):
        raise ConfigError(
            [
                f"{OPTION}: only allowed in the file that `node.own_file` names, because a push"
                " must never run a program; move it there"
            ]
        )


def faults(document: Mapping[str, Any], directory: Path) -> Iterator[str]:
    """Yield a fault if the program is in a place to which pushes write."""
    for _, raw in paths.find(document, OPTION):
        if not isinstance(raw, str) or "\0" in raw:
            continue  # The schema refuses it.
        if _real(directory / raw).is_relative_to(_real(directory)):
            yield (
                f"{OPTION}: expected a program outside of {directory}, where a push could replace"
                " it; move it to a folder such as /usr/local/bin"
            )


def check_push(before: Settings, after: Settings, config: Path, written: Iterable[Path]) -> None:
    """Raise `ConfigError` if a push would change which program runs, or what it does.

    A push can name another `own_file`, bring files, and direct access logs into files.
    """
    program = before.node.dns_command
    if str(after.node.dns_command) != str(program):
        raise ConfigError(
            [
                f"{OPTION}: a push cannot set, change or remove it; edit that node's `own_file`,"
                " run `meshlb reload` there, and push again"
            ]
        )
    former = before.node.own_file
    own = after.node.own_file
    if own is not None and str(own) != str(former) and not _is_harmless(own):
        raise ConfigError(
            [f"node.own_file: expected {own} to be a file on that node, without `{OPTION}`"]
        )
    brought = set(map(_real, written))
    deciding = {_real(each) for each in (config, former, own, program) if each is not None}
    for path in sorted({*_access_logs(before), *_access_logs(after), *brought}):
        # A forged journal (see `drafts`) could rename any file to the `own_file`.
        is_special = path.name.endswith((*LEFT_OVER, *CODE_ENDINGS))
        if path in deciding or is_special or path.parent == _real(Path(sys.executable).parent):
            raise ConfigError(
                [f"{path}: writing to this file could alter what the node runs; name another file"]
            )
    _refuse_damage(before, after, _real(config.parent), brought)


def _refuse_damage(before: Settings, after: Settings, folder: Path, brought: set[Path]) -> None:
    """Raise `ConfigError` if a push would write to a file that has another purpose."""
    logs = set(_access_logs(after)) - set(_access_logs(before))
    logs -= {_real(Path("/dev", name)) for name in ("stdout", "stderr")}
    for path in sorted(logs):
        is_used = os.path.isfile(path) and os.path.getsize(path) > 0
        is_settings = path.suffix == ".toml" or path.name.startswith(".")
        # Ignore the configuration's own folder and its parents: their names prove nothing.
        folders = {each.name for each in path.parents if not folder.is_relative_to(each)}
        is_hidden = any(name.startswith(".") for name in folders)
        is_log = path.name.endswith(LOG_ENDINGS) or not folders.isdisjoint(("log", "logs"))
        if path in brought or is_settings or ((is_used or is_hidden) and not is_log):
            raise ConfigError(
                [f"{path}: an access log could damage this file; use a name that ends in .log"]
            )
    kept = before.node.data_dir, before.cluster.secrets_file if before.cluster else None
    for path in sorted(brought | {each for each in logs if not each.name.endswith(LOG_ENDINGS)}):
        for own in map(_real, filter(None, kept)):
            if path.is_relative_to(own) and not folder.is_relative_to(own):
                raise ConfigError([f"{path}: a push cannot write to {own}; name another file"])


def _is_harmless(own_file: Path) -> bool:
    """Return whether the file on disk names no program; a draft of it may never be committed."""
    path = _real(own_file)
    try:
        text = text_of(path, path.read_bytes())
    except (OSError, ValueError):
        return False
    return not (path.name.endswith(LEFT_OVER) or _names_command(text))


def _names_command(text: str) -> bool:
    try:
        return any(paths.find(tomllib.loads(text), OPTION))
    except tomllib.TOMLDecodeError:
        return False


def _access_logs(settings: Settings) -> Iterator[Path]:
    for table in (*settings.listeners, settings.redis_clients):
        if table is not None and isinstance(table.access_log, Path):
            yield _real(table.access_log)


def _real(path: Path) -> Path:
    return Path(os.path.realpath(str(path)))  # A `DraftPath` itself would lead to its draft.
