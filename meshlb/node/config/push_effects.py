"""What a proposed configuration would change at one node, for `meshlb push --dry-run`.

Spec: protocol/spec/broadcast.md, B121.
"""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.cluster.asking import shortened
from meshlb.config import Settings
from meshlb.config.drafts import FileChange, SetAside
from meshlb.config.file import COPY, ConfigFile
from meshlb.core.configuration.common_file import PushedFile
from meshlb.node.config.reloading import Reloader
from meshlb.node.upgrade.obstacles import obstacles
from meshlb.wire.topics import Topic

MORE: Final = "… and more"


class PushEffects(NamedTuple):
    """The effects of the proposal `ident`; see `NodeChangesView`."""

    ident: bytes = b""
    needs: str = "unknown"
    changes: tuple[str, ...] = ()
    obstacles: tuple[str, ...] = ()
    """Why an upgrade would fail, although the node can save the file."""

    def lines(self, *starts: str) -> list[str]:
        """Return the changes that begin in one of these ways."""
        return [line for line in self.changes if line.startswith(starts)]

    def may_write(self, name: str) -> bool:
        """Return False if the node is known to leave this file of its folder as it is."""
        lines, starts = (*self.obstacles, *self.changes), (f"file {name}: ", MORE)
        return not self.ident or any(line.startswith(starts) for line in lines)


EFFECTS: Final = Topic("configuration-effects", PushEffects)


def effects_of(
    pushed: PushedFile,
    own: ConfigFile,
    reloader: Reloader,
    new: Settings,
    files: Mapping[Path, FileChange],
) -> PushEffects:
    """Compare a push, which also writes `files`, with the settings in force. Reads the disk."""
    old = reloader.settings
    found = reloader.changes_to(new)
    changes = [*map(str, found), *_of_files(files, own.path.absolute().parent)]
    if not own.has(pushed.content):
        changes.append(f"file {own.path.name}: replaced")
    needs = "reload" if changes else "nothing"
    faults = []
    if late := [each for each in found if each.needs_restart]:
        needs = "restart" if any(each.restart_steps for each in late) else "upgrade"
        # The node's vote already names the changes that it cannot even save.
        faults = [*obstacles(old, new, (each for each in late if not each.needs_another_node))]
    lines = shortened([*faults, *changes], MORE)
    return PushEffects(pushed.ident, needs, lines[len(faults) :], lines[: len(faults)])


def _of_files(files: Mapping[Path, FileChange], folder: Path) -> Iterator[str]:
    for path, change in files.items():
        if COPY not in path.name:
            name = path.relative_to(folder) if path.is_relative_to(folder) else path
            written = "replaced" if os.path.exists(path) else "added"
            yield f"file {name}: {'removed' if isinstance(change, SetAside) else written}"
