"""Makes the TOML files that a node's configuration includes the same as those of a push.

A push (`meshlb push`) gives all nodes the same configuration.

Unlike certificates, included files are part of the configuration, so a node never keeps its own
version. A file that the push lacks is set aside (renamed), as it would otherwise still be included.
"""

import os
from pathlib import Path

from meshlb.config import includes, paths
from meshlb.config.drafts import FileChange, NewFile, SetAside
from meshlb.config.file import unused_backup_path
from meshlb.config.loader import read_content
from meshlb.core.configuration.common_file import PushedFile
from meshlb.errors import ConfigError
from meshlb.files.existence import file_exists
from meshlb.node.config.pushed_files import FORCE_HINT, NEW_FILE_MODE


def included_in(file: PushedFile | None) -> dict[str, bytes]:
    """Return the content of each included file that came with a push, by its name."""
    if file is None:
        return {}
    attached = file.attachments
    names = includes.matching_names(attached, includes.pushed_patterns(file.content))
    return {name: attached[name].content for name in names}


def include_changes_for(
    config_path: Path,
    file: PushedFile,
    number: int,
    *,
    previous_push: PushedFile | None,
    is_forced: bool,
) -> dict[Path, FileChange]:
    """Return the changes to included files for push `number`, with backups of lost content.

    Args:
        config_path: the configuration file of this node.
        previous_push: the previous push, if any.
        is_forced: also replace or remove files that the previous push has not brought.

    Raises:
        ConfigError: a file cannot be read, or must not be replaced or removed.
    """
    folder = config_path.absolute().parent
    patterns = includes.pushed_patterns(file.content)
    pushed = included_in(file)
    previously_pushed = included_in(previous_push)
    # A pattern without a wildcard names a file that has to exist.
    if unsent := [pattern for pattern in patterns if "*" not in pattern and pattern not in pushed]:
        raise ConfigError([f"include: {name} was not sent with the push" for name in unsent])

    changes: dict[Path, FileChange] = {}
    try:
        not_in_push = [name for name in includes.find(patterns, folder) if name not in pushed]
        for name, content in pushed.items():
            changes |= _writes_for(folder / name, content, previously_pushed.get(name), number)
        replaced = [
            pushed_name
            for pushed_name in pushed
            if folder / pushed_name in changes and file_exists(folder / pushed_name)
        ]
        if replaced or not_in_push:
            _refuse_unrelated_files(config_path.absolute(), file.content, [*replaced, *not_in_push])
        changes |= {
            folder / name: SetAside(unused_backup_path(folder / name, number))
            for name in not_in_push
        }
    except (OSError, ValueError) as error:
        raise ConfigError([str(error)]) from None

    # Removal needs `--force`: the file may be another team's or tool's, which the operator lacks.
    remedy = "add it to the folder that you push; --force removes it and keeps a copy"
    faults = [
        f"{folder / name} is not in the push: {remedy}"
        for name in not_in_push
        # Going back also takes back the files that later pushes have added.
        if not (file.goes_back_to and name in previously_pushed)
    ]
    if previous_push is not None:  # The first push replaces files without `--force`.
        never_pushed = [name for name in replaced if name not in previously_pushed]
        faults += [
            f"{folder / name} has other content on that node; {FORCE_HINT}" for name in never_pushed
        ]
    if faults and not is_forced:
        raise ConfigError(faults)
    return changes


def _refuse_unrelated_files(config_path: Path, content: bytes, names: list[str]) -> None:
    """Raise `ConfigError` if a file that a push would replace or remove has another purpose.

    A new `include` pattern can match any TOML file, and a symbolic link can lead to any file.

    Args:
        content: the pushed main file.
        names: the files that the push would replace or remove.
    """
    current_content = read_content(config_path)
    # An `own_file` holds the settings that differ between nodes.
    own_files = [
        config_path.parent / str(name)
        for main_content in (current_content, content)
        for _, name in paths.find(includes.parse_or_empty(main_content), "node.own_file")
    ]
    reserved = {os.path.realpath(reserved_path) for reserved_path in (config_path, *own_files)}
    already_included = set(
        includes.matching_names(names, includes.pushed_patterns(current_content))
    )
    for name in names:
        path = config_path.parent / name
        if os.path.realpath(path) in reserved or not (
            name in already_included or _can_be_included(path)
        ):
            remedy = "move it on that node, or change `include` so that it does not match"
            raise ConfigError([f"{path} is not a file of routes and pools: {remedy}"])


def _can_be_included(path: Path) -> bool:
    """Return whether the file defines listeners or pools, and nothing else."""
    document = includes.parse_or_empty(includes.read_file(path, read_content))
    return bool(document) and document.keys() <= {"listener", "pool"}


def _writes_for(
    path: Path, content: bytes, previous_content: bytes | None, number: int
) -> dict[Path, NewFile]:
    """Return the writes that give `path` the pushed `content`; none if it has that already.

    The local content is backed up, unless it equals `previous_content`, that of the previous push.
    """
    if not os.path.exists(path):
        return {path: NewFile(content, NEW_FILE_MODE)}
    local_content = includes.read_file(path, read_content)
    mode = path.stat().st_mode & 0o777
    if local_content == content:
        return {}
    backup = (
        {}
        if local_content == previous_content
        else {unused_backup_path(path, number): NewFile(local_content, mode)}
    )
    return {path: NewFile(content, mode), **backup}


def edited_since(config_path: Path, file: PushedFile | None) -> list[Path]:
    """Return the files that were edited, added or removed on this node since `file` was pushed.

    The list is never empty: if no particular file can be named, it holds the main file.
    """
    if file is None:
        return [config_path]
    try:
        edited = [] if read_content(config_path) == file.content else [config_path]
        local_includes = includes.read_pushed_includes(
            file.content, config_path.parent, read_content
        )
    except ValueError:
        return [config_path]
    differing_names = {name for name, _ in local_includes.items() ^ included_in(file).items()}
    return [*edited, *(config_path.parent / name for name in sorted(differing_names))] or [
        config_path
    ]
