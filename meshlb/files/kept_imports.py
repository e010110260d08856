"""Imports modules from the snapshot that a node keeps of its own program.

Installing another release replaces the files on disk, while the node and its children must go on
importing the release that they started with.

The snapshot is a single file, written by `kept_program`. It holds the location of its index, the
code of this module, the contents of the program's files, and the index. The location of the index
is written last; until then, modules come from the disk. Modules keep their original paths, so
tracebacks look as usual.

A child process runs this module before any other, so it imports only the standard library.
"""

import marshal
import os
import struct
import sys
from importlib.machinery import (
    EXTENSION_SUFFIXES,
    ExtensionFileLoader,
    FileFinder,
    ModuleSpec,
    SourceFileLoader,
)
from importlib.util import spec_from_file_location

# Small helper processes run this module too, and `typing` is slow to import.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

INDEX_LOCATION = struct.Struct("=QQ")
"""The header of the snapshot: the length and the offset of the index, or zeros if incomplete."""


def pack_by_folder(table: dict[str, tuple[float, int]]) -> dict[str, bytes]:
    """Marshal a table of `{path: pair of numbers}` into one blob for each folder.

    As Python objects, the table would take ten times the memory.
    """
    folders: dict[str, dict[str, tuple[float, int]]] = {}
    for path, numbers in table.items():
        folder, _, name = path.rpartition("/")
        folders.setdefault(folder, {})[name] = numbers
    return {folder: marshal.dumps(names) for folder, names in folders.items()}


def _look_up(packed: dict[str, bytes], path: str) -> tuple[Any, int] | None:
    """Return the pair that a table from `pack_by_folder` has for `path`, or None."""
    folder, _, name = path.rpartition("/")
    return marshal.loads(packed[folder]).get(name) if folder in packed else None


class ProgramSnapshot:
    """Reads the snapshot, and serves as the `sys.meta_path` finder of its top-level modules.

    Attributes:
        parent_folders: the folder that contains each top-level module, by the module's name. It is
            empty until the index has been loaded.
        folders: the folders of all packages.
        source_stats: the mtime and the size of each source file, against which Python validates its
            bytecode; packed by `pack_by_folder`.
        content_ranges: the length and the offset of each file's content; packed by
            `pack_by_folder`.
        extension_fds: an open descriptor of each extension module, by its path.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.parent_folders: dict[str, str] = {}
        self.folders: set[str] = set()
        self.source_stats: dict[str, bytes] = {}
        self.content_ranges: dict[str, bytes] = {}
        self.extension_fds: dict[str, int] = {}

    def is_complete(self) -> bool:
        """Return whether the snapshot has been written completely.

        The first call that finds it complete loads the index. From then on, imports use the
        snapshot.
        """
        if not self.parent_folders:
            length, offset = INDEX_LOCATION.unpack(
                os.pread(self.descriptor, INDEX_LOCATION.size, 0)
            )
            if length:
                index = marshal.loads(os.pread(self.descriptor, length, offset))
                self.folders = index["folders"]
                self.extension_fds = index["extensions"]
                self.source_stats = index["sources"]
                self.content_ranges = index["places"]
                # Python finds submodules through the finder of their package's folder.
                sys.path_importer_cache.update(
                    {folder: _SnapshotFolderFinder(folder, self) for folder in self.folders}
                )
                # This comes last, because a non-empty `parent_folders` marks the index as loaded.
                self.parent_folders = index["homes"]
        return bool(self.parent_folders)

    def read(self, path: str) -> bytes | None:
        """Return the content of the file `path` in the snapshot; None if it is not there."""
        length_and_offset = _look_up(self.content_ranges, path) if self.is_complete() else None
        return None if length_and_offset is None else os.pread(self.descriptor, *length_and_offset)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Find a top-level module, as an item of `sys.meta_path`."""
        is_in_snapshot = self.is_complete() and name in self.parent_folders
        return self.find_in(self.parent_folders[name], name) if is_in_snapshot else None

    def find_in(self, folder: str, name: str) -> ModuleSpec | None:
        """Find a module among the snapshot's files of `folder`, in the same order as Python."""
        stem = os.path.join(folder, name.rpartition(".")[2])
        for base_path in (os.path.join(stem, "__init__"), stem):
            for path in (base_path + suffix for suffix in EXTENSION_SUFFIXES):
                if path in self.extension_fds:
                    loader = ExtensionFileLoader(
                        name, _loadable_path(path, self.extension_fds[path])
                    )
                    return spec_from_file_location(name, loader.path, loader=loader)  # type: ignore[arg-type]  # typeshed wants `load_module`
            if _look_up(self.source_stats, path := f"{base_path}.py"):
                return spec_from_file_location(name, path, loader=_SnapshotLoader(name, path, self))  # type: ignore[arg-type]  # as above

        # A folder without `__init__` is a namespace package.
        if stem not in self.folders:
            return None
        namespace = ModuleSpec(name, None)
        namespace.submodule_search_locations = [stem]
        return namespace


def _loadable_path(path: str, descriptor: int) -> str:
    """Return a path by which to load the extension module that is open as `descriptor`.

    That is `path` unless the file has been replaced, because the module's libraries may lie next to
    it.
    """
    try:
        if os.path.samestat(os.stat(path), os.fstat(descriptor)):
            return path
    except OSError:
        pass
    return f"/proc/self/fd/{descriptor}"


class _SnapshotFolderFinder(FileFinder):
    """Finds the modules of a package in the snapshot, and none that were installed later."""

    def __init__(self, path: str, snapshot: ProgramSnapshot) -> None:
        super().__init__(path)
        self._snapshot = snapshot

    def find_spec(self, fullname: str, target: object = None) -> ModuleSpec | None:
        return self._snapshot.find_in(self.path, fullname)


class _SnapshotLoader(SourceFileLoader):
    """Loads a module from its bytecode or its source in the snapshot."""

    def __init__(self, name: str, path: str, snapshot: ProgramSnapshot) -> None:
        super().__init__(name, path)
        self._snapshot = snapshot

    def get_data(self, path: str) -> bytes:
        content = self._snapshot.read(path)
        # If the source has been replaced, the bytecode on disk may belong to the new source.
        if content is None and path.endswith(".pyc") and not self._is_source_unchanged():
            raise FileNotFoundError(path)
        return super().get_data(path) if content is None else content

    def path_stats(self, path: str) -> dict[str, float]:
        return dict(
            zip(("mtime", "size"), _look_up(self._snapshot.source_stats, path) or (), strict=True)
        )

    def set_data(self, path: str, data: bytes, *, _mode: int = 0o666) -> None:  # type: ignore[override]  # Python passes bytes
        """Save bytecode for the next start, unless the source has been replaced."""
        if self._is_source_unchanged():
            super().set_data(path, data, _mode=_mode)

    def _is_source_unchanged(self) -> bool:
        """Return whether the source on disk still has the mtime and size that the snapshot has."""
        try:
            return super().path_stats(self.path) == self.path_stats(self.path)
        except OSError:
            return False


def current_snapshot() -> ProgramSnapshot | None:
    """Return the snapshot that this process imports from, if it has one."""
    return next((finder for finder in sys.meta_path if isinstance(finder, ProgramSnapshot)), None)


def package_file(package: str, name: str) -> bytes:
    """Return a data file of an imported package, as it was when the node started."""
    module = sys.modules[package]
    snapshot = current_snapshot()
    path = os.path.join(module.__path__[0], name)
    content = None if snapshot is None else snapshot.read(path)
    return module.__loader__.get_data(path) if content is None else content  # type: ignore[union-attr]  # files and archives have it


def run_child(descriptor: int) -> None:
    """Start a child process: import from the parent's snapshot, and run the command line.

    The arguments are `-m MODULE …` or `PATH …`, as for Python itself.
    """
    import runpy

    snapshot = ProgramSnapshot(descriptor)
    sys.meta_path.insert(0, snapshot)
    is_module = sys.argv[1] == "-m"
    del sys.argv[: 2 if is_module else 1]
    target = sys.argv[0]
    if is_module:
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    elif snapshot.is_complete():
        code = _SnapshotLoader("__main__", target, snapshot).get_code("__main__")
        assert code is not None
        exec(code, {"__name__": "__main__"})
    else:  # `runpy.run_path` would import more than a small helper needs.
        with open(target, "rb") as file:
            source = file.read()
        exec(compile(source, target, "exec"), {"__name__": "__main__"})
