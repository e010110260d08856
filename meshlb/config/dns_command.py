"""Keeps `node.dns_command`, the only option that runs a program, under the machine's control.

That program publishes the records of ACME's DNS challenges. The right to push a configuration (to
send it to all nodes) or to invite a node must not become the right to run code. So only a node's
`own_file`, which has the options of that node alone and which pushes do not replace, may name the
program. A push cannot overwrite that file or the program, not even by directing an access log into
them.
"""

import os
import sys
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from meshlb.config import paths
from meshlb.config.drafts import TEMPORARY_SUFFIXES
from meshlb.config.schema import Settings
from meshlb.config.state_folder import roots
from meshlb.errors import ConfigError
from meshlb.text.saved_files import text_of

OPTION: Final = "node.dns_command"

CODE_ENDINGS: Final = (".py", ".pyc", ".pth", ".so", "pyvenv.cfg")
"""The endings of files that Python loads.

A push must not write these, as meshlb may be installed or started in the configuration's folder.
"""

LOG_ENDINGS: Final = (".log", "_log", "-log", ".jsonl", ".ndjson")


def refuse_in_shared_file(document: Mapping[str, Any]) -> None:
    """Raise `ConfigError` if a document names the program before its `own_file` is merged in."""
    if any(paths.find(document, OPTION)):
        raise ConfigError(
            [
                f"{OPTION}: only allowed in the file that `node.own_file` names, because a push"
                " must never run a program; move it there"
            ]
        )


def faults(document: Mapping[str, Any], directory: Path) -> Iterator[str]:
    """Yield a fault if the program is in the configuration's directory, to which pushes write."""
    for _, raw in paths.find(document, OPTION):
        if not isinstance(raw, str) or "\0" in raw:
            continue  # The schema refuses it.
        if _real_path(directory / raw).is_relative_to(_real_path(directory)):
            yield (
                f"{OPTION}: expected a program outside of {directory}, where a push could replace"
                " it; move it to a folder such as /usr/local/bin"
            )


def check_push(
    before: Settings, after: Settings, config_path: Path, written: Iterable[Path]
) -> None:
    """Raise `ConfigError` if a push would change which program runs, or what it does.

    A push can name another `own_file`, bring files, and direct access logs into files.

    Args:
        before, after: the settings in force, and those of the push.
        config_path: the path of the main configuration file.
        written: the other files that the push brings.
    """
    program = before.node.dns_command
    if str(after.node.dns_command) != str(program):
        raise ConfigError(
            [
                f"{OPTION}: a push cannot set, change or remove it; edit that node's `own_file`,"
                " run `meshlb reload` there, and push again"
            ]
        )

    old_own_file = before.node.own_file
    new_own_file = after.node.own_file
    if (
        new_own_file is not None
        and str(new_own_file) != str(old_own_file)
        and not _exists_without_command(new_own_file)
    ):
        raise ConfigError(
            [
                f"node.own_file: expected {new_own_file} to be a file on that node,"
                f" without `{OPTION}`"
            ]
        )

    pushed_files = set(map(_real_path, written))
    # The files that decide which program runs, and what it does.
    protected_files = {
        _real_path(file)
        for file in (config_path, old_own_file, new_own_file, program)
        if file is not None
    }
    for path in sorted({*_access_log_files(before), *_access_log_files(after), *pushed_files}):
        # Besides code, this protects the temporary files with which files are replaced. One of them
        # is a journal of pending renames, and a forged one could rename any file to the `own_file`.
        has_reserved_ending = path.name.endswith((*TEMPORARY_SUFFIXES, *CODE_ENDINGS))
        if (
            path in protected_files
            or has_reserved_ending
            or path.parent == _real_path(Path(sys.executable).parent)
        ):
            raise ConfigError(
                [f"{path}: writing to this file could alter what the node runs; name another file"]
            )
    _refuse_overwriting_other_files(before, after, _real_path(config_path.parent), pushed_files)


def _refuse_overwriting_other_files(
    before: Settings, after: Settings, config_folder: Path, pushed_files: set[Path]
) -> None:
    """Raise `ConfigError` if a push would write to a file that has another purpose."""
    new_logs = set(_access_log_files(after)) - set(_access_log_files(before))
    new_logs -= {_real_path(Path("/dev", name)) for name in ("stdout", "stderr")}
    for path in sorted(new_logs):
        has_content = os.path.isfile(path) and os.path.getsize(path) > 0
        looks_like_config = path.suffix == ".toml" or path.name.startswith(".")
        # Ignore the configuration's own folder and its parents: their names prove nothing.
        folder_names = {
            parent.name for parent in path.parents if not config_folder.is_relative_to(parent)
        }
        is_in_hidden_folder = any(name.startswith(".") for name in folder_names)
        looks_like_log = path.name.endswith(LOG_ENDINGS) or not folder_names.isdisjoint(
            ("log", "logs")
        )
        if (
            path in pushed_files
            or looks_like_config
            or ((has_content or is_in_hidden_folder) and not looks_like_log)
        ):
            raise ConfigError(
                [f"{path}: an access log could damage this file; use a name that ends in .log"]
            )

    # Keep pushes out of the data directory and the secrets file. The exceptions are logs with a
    # log's ending, and a data directory that contains the configuration's folder.
    data_dirs = roots() if before.node.data_dir is None else [before.node.data_dir]
    protected_paths = *data_dirs, before.cluster.secrets_file if before.cluster else None
    for path in sorted(
        pushed_files | {log for log in new_logs if not log.name.endswith(LOG_ENDINGS)}
    ):
        for protected in map(_real_path, filter(None, protected_paths)):
            if path.is_relative_to(protected) and not config_folder.is_relative_to(protected):
                raise ConfigError(
                    [f"{path}: a push cannot write to {protected}; name another file"]
                )


def _exists_without_command(own_file: Path) -> bool:
    """Return whether an `own_file` exists on disk, and does not set `node.dns_command`.

    A staged new content of the file is ignored, because it may never be committed.
    """
    path = _real_path(own_file)
    try:
        text = text_of(path, path.read_bytes())
    except OSError, ValueError:
        return False
    return not (path.name.endswith(TEMPORARY_SUFFIXES) or _names_command(text))


def _names_command(text: str) -> bool:
    try:
        return any(paths.find(tomllib.loads(text), OPTION))
    except tomllib.TOMLDecodeError:
        return False


def _access_log_files(settings: Settings) -> Iterator[Path]:
    for table in (*settings.listeners, settings.redis):
        if table is not None and isinstance(table.access_log, Path):
            yield _real_path(table.access_log)


def _real_path(path: Path) -> Path:
    # Without `str`, a `DraftPath` would resolve to the staged new version, and not to the file.
    return Path(os.path.realpath(str(path)))
