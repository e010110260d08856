"""Imports modules from a node's copy of its program, because an installation replaces the files.

The copy is one file, written by `kept_program`. It holds the location of its index, the code of
this module, the content of the files, and the index. The index's location is written last; until
then modules come from the disk. Modules keep their paths, so tracebacks look as usual.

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

TYPE_CHECKING = False  # Small helpers run this module too, and `typing` is slow to import.
if TYPE_CHECKING:
    from typing import Any

INDEX_PLACE = struct.Struct("=QQ")
"""The length and the offset of the index."""


def pack_by_folder(table: dict[str, tuple[float, int]]) -> dict[str, bytes]:
    """Marshal `{path: pair}` into one blob per folder; objects would take ten times the memory."""
    folders: dict[str, dict[str, tuple[float, int]]] = {}
    for path, numbers in table.items():
        folder, _, name = path.rpartition("/")
        folders.setdefault(folder, {})[name] = numbers
    return {folder: marshal.dumps(names) for folder, names in folders.items()}


def _look_up(packed: dict[str, bytes], path: str) -> "tuple[Any, int] | None":
    folder, _, name = path.rpartition("/")
    return marshal.loads(packed[folder]).get(name) if folder in packed else None


class KeptFiles:
    """The copy as one process reads it, and the finder of its top-level modules.

    Attributes:
        homes: the folder that contains each top-level module.
        folders: the folders of all packages.
        sources: the time and the size of each source file, to which its bytecode refers; packed.
        places: the length and the offset of each file's content; packed.
        extensions: an open descriptor of each compiled module.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.homes: dict[str, str] = {}
        self.folders: set[str] = set()
        self.sources: dict[str, bytes] = {}
        self.places: dict[str, bytes] = {}
        self.extensions: dict[str, int] = {}

    def is_complete(self) -> bool:
        """Return whether the copy has been written; from then on imports use it."""
        if not self.homes:
            length, offset = INDEX_PLACE.unpack(os.pread(self.descriptor, INDEX_PLACE.size, 0))
            if length:
                index = marshal.loads(os.pread(self.descriptor, length, offset))
                self.folders, self.extensions = index["folders"], index["extensions"]
                self.sources, self.places = index["sources"], index["places"]
                sys.path_importer_cache.update({f: _KeptFolder(f, self) for f in self.folders})
                self.homes = index["homes"]
        return bool(self.homes)

    def read(self, path: str) -> bytes | None:
        """Return the content that `path` had; None if it is not in the copy."""
        place = _look_up(self.places, path) if self.is_complete() else None
        return None if place is None else os.pread(self.descriptor, *place)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Find a top-level module, as an item of `sys.meta_path`."""
        is_kept = self.is_complete() and name in self.homes
        return self.find_in(self.homes[name], name) if is_kept else None

    def find_in(self, folder: str, name: str) -> ModuleSpec | None:
        """Find a module among the files that `folder` had, in the same order as Python."""
        stem = os.path.join(folder, name.rpartition(".")[2])
        for start in (os.path.join(stem, "__init__"), stem):
            for path in (start + suffix for suffix in EXTENSION_SUFFIXES):
                if path in self.extensions:
                    loader = ExtensionFileLoader(name, _still_at(path, self.extensions[path]))
                    return spec_from_file_location(name, loader.path, loader=loader)
            if _look_up(self.sources, path := f"{start}.py"):
                return spec_from_file_location(name, path, loader=_KeptSource(name, path, self))
        if stem not in self.folders:
            return None
        namespace = ModuleSpec(name, None)
        namespace.submodule_search_locations = [stem]
        return namespace


def _still_at(path: str, descriptor: int) -> str:
    """Return a path to the open file; prefer `path`, as its libraries may lie next to it."""
    try:
        if os.path.samestat(os.stat(path), os.fstat(descriptor)):
            return path
    except OSError:
        pass
    return f"/proc/self/fd/{descriptor}"


class _KeptFolder(FileFinder):
    """Finds the modules that a package had, and none that an installation has added."""

    def __init__(self, path: str, files: KeptFiles) -> None:
        super().__init__(path)
        self._files = files

    def find_spec(self, fullname: str, target: object = None) -> ModuleSpec | None:
        return self._files.find_in(self.path, fullname)


class _KeptSource(SourceFileLoader):
    """Loads a module from its bytecode or its source in the copy."""

    def __init__(self, name: str, path: str, files: KeptFiles) -> None:
        super().__init__(name, path)
        self._files = files

    def get_data(self, path: str) -> bytes:
        kept = self._files.read(path)
        if kept is None and path.endswith(".pyc") and not self._is_installed():
            raise FileNotFoundError(path)
        return super().get_data(path) if kept is None else kept

    def path_stats(self, path: str) -> dict[str, float]:
        return dict(zip(("mtime", "size"), _look_up(self._files.sources, path) or (), strict=True))

    def set_data(self, path: str, data: bytes, *, _mode: int = 0o666) -> None:  # type: ignore[override]  # Python passes bytes
        """Save bytecode for the next start, unless the source has been replaced."""
        if self._is_installed():
            super().set_data(path, data, _mode=_mode)

    def _is_installed(self) -> bool:
        try:
            return super().path_stats(self.path) == self.path_stats(self.path)
        except OSError:
            return False


def in_use() -> KeptFiles | None:
    """Return the copy of this process, if it has one."""
    return next((each for each in sys.meta_path if isinstance(each, KeptFiles)), None)


def package_file(package: str, name: str) -> bytes:
    """Return a data file of an imported package, as it was when the node started."""
    module = sys.modules[package]
    files = in_use()
    path = os.path.join(module.__path__[0], name)
    kept = None if files is None else files.read(path)
    return module.__loader__.get_data(path) if kept is None else kept  # type: ignore[union-attr]  # files and archives have it


def run_child(descriptor: int) -> None:
    """Use the parent's copy, and run the rest of the command line: `-m MODULE …` or `PATH …`."""
    import runpy

    files = KeptFiles(descriptor)
    sys.meta_path.insert(0, files)
    is_module = sys.argv[1] == "-m"
    del sys.argv[: 2 if is_module else 1]
    target = sys.argv[0]
    if is_module:
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    elif files.is_complete():
        code = _KeptSource("__main__", target, files).get_code("__main__")
        assert code is not None
        exec(code, {"__name__": "__main__"})
    else:  # `runpy.run_path` would import more than a small helper needs.
        with open(target, "rb") as file:
            source = file.read()
        exec(compile(source, target, "exec"), {"__name__": "__main__"})
