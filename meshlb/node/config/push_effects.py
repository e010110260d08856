"""What a proposed configuration would change at one node, for `meshlb push --dry-run`.

Spec: protocol/spec/broadcast.md, B121.
"""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.cluster.asking import truncate_errors
from meshlb.config import Settings
from meshlb.config.drafts import FileChange, SetAside
from meshlb.config.file import BACKUP_INFIX, ConfigFile
from meshlb.config.named_files import NamedFiles
from meshlb.core.configuration.common_file import PushedFile
from meshlb.node.config.reloading import Reloader
from meshlb.node.upgrade.obstacles import obstacles
from meshlb.wire.topics import Topic

TRUNCATION_MARK: Final = "… and more"
"""The last line of a list of changes that was too long to send in full."""


class PushEffects(NamedTuple):
    """What a proposed push would change at one node, as that node reports it."""

    ident: bytes = b""
    """The id of the push; empty if the node has reported nothing."""
    needs: str = "unknown"
    """What it takes to apply the push: `nothing`, `reload`, `upgrade` or `restart`."""
    changes: tuple[str, ...] = ()
    """A line for each change, which begins with the option's name or with `file NAME: `."""
    obstacles: tuple[str, ...] = ()
    """Why an upgrade would fail, although the node can save the file."""

    def changes_starting_with(self, *prefixes: str) -> list[str]:
        """Return the lines of `changes` that begin with one of `prefixes`."""
        return [line for line in self.changes if line.startswith(prefixes)]

    def may_write(self, name: str) -> bool:
        """Return False if the node is known to leave the file `name` in its folder unchanged."""
        lines = (*self.obstacles, *self.changes)
        # A truncated list may have left the file out.
        prefixes = (f"file {name}: ", TRUNCATION_MARK)
        return not self.ident or any(line.startswith(prefixes) for line in lines)


EFFECTS: Final = Topic("configuration-effects", PushEffects)


def effects_of(
    pushed: PushedFile,
    config_file: ConfigFile,
    reloader: Reloader,
    new_settings: Settings,
    new_files: NamedFiles,
    file_changes: Mapping[Path, FileChange],
) -> PushEffects:
    """Compare a push with the configuration in force. This reads the disk.

    Args:
        config_file: this node's configuration file.
        new_settings: the settings that the push results in.
        new_files: the files that they name.
        file_changes: the changes on disk for the files that come with the push.
    """
    old_settings = reloader.settings
    differences = reloader.changes_to(new_settings, new_files)
    writes = _describe_file_changes(file_changes, config_file.path.absolute().parent)
    # A file that the push writes usually also differs from the one in force; list it once.
    changes = list(dict.fromkeys((*map(str, differences), *writes)))
    if not config_file.has_content(pushed.content):
        changes.append(f"file {config_file.path.name}: replaced")

    needs = "reload" if changes else "nothing"
    upgrade_obstacles = []
    # `needs_restart` marks what a reload cannot apply; with `restart_steps`, an upgrade cannot
    # either.
    if not_reloadable := [difference for difference in differences if difference.needs_restart]:
        needs = (
            "restart"
            if any(difference.restart_steps for difference in not_reloadable)
            else "upgrade"
        )
        # The node's vote already names the changes that it cannot even save.
        upgrade_obstacles = [
            *obstacles(
                old_settings,
                new_settings,
                (difference for difference in not_reloadable if not difference.changes_identity),
            )
        ]

    # Obstacles and changes share one message, so they are shortened together.
    lines = truncate_errors([*upgrade_obstacles, *changes], TRUNCATION_MARK)
    return PushEffects(
        pushed.ident, needs, lines[len(upgrade_obstacles) :], lines[: len(upgrade_obstacles)]
    )


def _describe_file_changes(files: Mapping[Path, FileChange], folder: Path) -> Iterator[str]:
    """Yield a line for each file that the push adds, replaces or removes."""
    for path, change in files.items():
        if BACKUP_INFIX not in path.name:  # Backup copies are not listed.
            name = path.relative_to(folder) if path.is_relative_to(folder) else path
            action = "replaced" if os.path.exists(path) else "added"
            yield f"file {name}: {'removed' if isinstance(change, SetAside) else action}"
