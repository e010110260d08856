"""Takes a snapshot of a node's program, so that an installation does not affect the running node.

Otherwise, after `pip install --upgrade`, a lazy import or a new worker would mix two releases. The
snapshot is one unnamed file, which disappears with the last process that has it open. Extension
modules are large, so they are only held open; that suffices because installers replace files, and
do not write into them. `kept_imports` reads the snapshot.

There are two steps. `begin` opens all descriptors, before there is a child that has to inherit
them. `complete` copies the files, once the node is serving clients.
"""

import marshal
import os
import shutil
import struct
import sys
import tempfile
from contextlib import suppress
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import MAGIC_NUMBER, cache_from_source, find_spec
from typing import Final

from meshlb.files import kept_imports
from meshlb.files.kept_imports import INDEX_LOCATION, ProgramSnapshot, pack_by_folder
from meshlb.files.memory_files import memory_file

PACKAGES: Final = (
    *("meshlb", "OpenSSL", "_cffi_backend", "acme", "annotated_types", "anyio", "attr", "attrs"),
    *("bcrypt", "certifi", "charset_normalizer", "click", "cryptography", "dns", "google", "h11"),
    *("h2", "hpack", "httpcore", "httpx", "hypercorn", "hyperframe", "idna", "isal", "josepy"),
    *("lmdb", "lupa", "msgpack", "opentelemetry", "outcome", "priority", "prometheus_client"),
    *("pydantic", "pydantic_core", "pyrfc3339", "re2", "requests", "sniffio", "sortedcontainers"),
    *("starlette", "structlog", "tomlkit", "trio", "trio_websocket", "typing_extensions"),
    *("typing_inspection", "urllib3", "wsproto"),
)
"""The packages that a node may need besides the standard library. A test runs with only these."""

UNUSED_PATHS: Final = frozenset(
    {
        *("_core/_tests", "trio/_tests", "pydantic/v1", "proxy/native", "google/cloud"),
        *("lupa/lua52", "lupa/lua53", "lupa/lua54", "lupa/lua55", "lupa/luajit20", "lupa/luajit21"),
        "charset_normalizer/cli",
    }
)
"""The `parent/name` of unused folders and files; skipping them saves space and descriptors."""

SOURCE_ONLY_MODULES: Final = ("/crash_cleanup.py", "/stand_in.py")
"""The modules that are kept as source, because helper processes get that text as their program."""

SNAPSHOT_FOLDER: Final = "/var/tmp"
FREE_BYTES_MIN: Final = 256 << 20
"""The free space that `SNAPSHOT_FOLDER` must have to hold the snapshot, about ten times the
snapshot's size.

With less, the snapshot is kept in memory.
"""

_CHILD_BOOTSTRAP: Final = (
    "import marshal,os,sys;"
    "module=sys.modules[{name!r}]=type(os)({name!r});"
    "code=marshal.loads(os.pread({fd},{length},{offset}));"
    "exec(code,vars(module));"
    "module.run_child({fd})"
)
"""The program for a child's `python -c`.

It loads `kept_imports` from the snapshot, because the installed file may belong to another release.
It is written as one line, because `ps` shows it.
"""


class _WritableSnapshot(ProgramSnapshot):
    """The snapshot in the node's main process, which writes it as well as reading it."""

    def __init__(self) -> None:
        """Write the header, list the files to copy, and open the extension modules."""
        super().__init__(_unnamed_file())
        self._pending_parent_folders: dict[str, str] = {}
        """The future `parent_folders`, which has to stay empty until the snapshot is complete."""
        self._paths_to_copy: list[str] = []
        """The files that have yet to be copied."""

        name = kept_imports.__name__
        code = marshal.dumps(kept_imports.__loader__.get_code(name))  # type: ignore[union-attr]  # files and archives have it
        self._header = bytes(INDEX_LOCATION.size) + code
        self.bootstrap = _CHILD_BOOTSTRAP.format(
            name=name, fd=self.descriptor, length=len(code), offset=INDEX_LOCATION.size
        )
        try:
            with open(self.descriptor, "wb", closefd=False) as file:
                file.write(self._header)
            # `_write_all` compares this, to notice an installation that runs in between.
            self._stat_at_start = os.stat(__file__)
            for package in PACKAGES:
                self._list_package(package)
        except OSError:
            for descriptor in self.descriptors():
                os.close(descriptor)
            raise

    def descriptors(self) -> list[int]:
        """Return the descriptors that a child has to inherit in order to use the snapshot."""
        return [self.descriptor, *self.extension_fds.values()]

    def _list_package(self, name: str) -> None:
        spec = find_spec(name)
        if spec is None or (spec.origin or "").endswith(".pyc"):
            return  # It is not installed, or only as bytecode.
        folders = [*filter(os.path.isdir, spec.submodule_search_locations or ())]
        for folder in folders:
            self._list_folder(folder, include_data_files=name == "meshlb")
        if len(folders) == 1:
            self._pending_parent_folders[name] = os.path.dirname(folders[0])
        elif spec.origin is not None and os.path.isfile(spec.origin):  # It is a single module.
            self._pending_parent_folders[name] = os.path.dirname(spec.origin)
            self._list_file(spec.origin, include_data_files=False)

    def _list_folder(self, folder: str, *, include_data_files: bool) -> None:
        self.folders.add(folder)
        folder_name = os.path.basename(folder)
        for entry in list(os.scandir(folder)):
            stem = entry.name.partition(".")[0]
            if stem in ("", "__pycache__") or f"{folder_name}/{stem}" in UNUSED_PATHS:
                continue
            if entry.is_dir():
                self._list_folder(entry.path, include_data_files=include_data_files)
            elif entry.is_file():
                self._list_file(entry.path, include_data_files=include_data_files)

    def _list_file(self, path: str, *, include_data_files: bool) -> None:
        if path.endswith(".so"):
            # Skip libraries that this Python cannot import, such as builds for other versions.
            if "." + os.path.basename(path).partition(".")[2] in EXTENSION_SUFFIXES:
                self.extension_fds[path] = os.open(path, os.O_RDONLY)
        elif include_data_files or path.endswith(".py"):
            self._paths_to_copy.append(path)

    def write(self) -> None:
        """Copy the files, and then publish the index, from which all processes find them."""
        try:
            self._write_all()
        except OSError:
            # The disk may be full, so give the space back.
            os.ftruncate(self.descriptor, len(self._header))
            raise

    def _write_all(self) -> None:
        source_stats: dict[str, tuple[float, int]] = {}
        content_ranges: dict[str, tuple[float, int]] = {}
        with open(self.descriptor, "wb", buffering=1 << 16, closefd=False) as file:
            offset = file.seek(len(self._header))
            for path in self._paths_to_copy:
                if path.endswith(".py"):
                    stat = os.stat(path)
                    source_stats[path] = stat.st_mtime, stat.st_size
                    stored_path, content = _bytecode_or_source(path, stat)
                else:
                    stored_path = path
                    content = _read(path)
                content_ranges[stored_path] = len(content), offset
                offset += file.write(content)
            index = {  # `ProgramSnapshot` describes these.
                "homes": self._pending_parent_folders,
                "folders": self.folders,
                "sources": pack_by_folder(source_stats),
                "places": pack_by_folder(content_ranges),
                "extensions": self.extension_fds,
            }
            index_length = file.write(marshal.dumps(index))

        # If this very file has changed, an installation has run, and the copies may mix releases.
        if os.stat(__file__).st_ctime_ns != self._stat_at_start.st_ctime_ns:
            raise OSError(0, "they were replaced while the node started")
        os.pwrite(self.descriptor, INDEX_LOCATION.pack(index_length, offset), 0)
        self._paths_to_copy = []


def _bytecode_or_source(path: str, stat: os.stat_result) -> tuple[str, bytes]:
    """Return the path and content of a module's bytecode if up to date, else of its source."""
    bytecode_path = cache_from_source(path)
    # The header of a .pyc file (PEP 552) after its magic number: no flags, and the source's mtime
    # and size.
    expected_header = struct.pack("<4xII", int(stat.st_mtime) & 0xFFFFFFFF, stat.st_size)
    with suppress(OSError):
        bytecode = b"" if path.endswith(SOURCE_ONLY_MODULES) else _read(bytecode_path)
        if bytecode.startswith(MAGIC_NUMBER + expected_header):
            return bytecode_path, bytecode
    return path, _read(path)


def _read(path: str) -> bytes:
    """Read a file with few system calls, since a thread has to wait for the GIL after each."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return b"".join(iter(lambda: os.read(descriptor, 1 << 16), b""))
    finally:
        os.close(descriptor)


def _unnamed_file() -> int:
    """Return the descriptor of a new file: in `SNAPSHOT_FOLDER` if possible, or else in memory."""
    with suppress(OSError):
        if shutil.disk_usage(SNAPSHOT_FOLDER).free >= FREE_BYTES_MIN:
            with tempfile.TemporaryFile(dir=SNAPSHOT_FOLDER) as file:
                return os.dup(file.fileno())
    return memory_file()


def begin() -> None:
    """Prepare the snapshot, unless this process already has one.

    Raises:
        OSError: there will be no snapshot, and modules come from the installed files.
    """
    if kept_imports.current_snapshot() is None:
        sys.meta_path.insert(0, _WritableSnapshot())


def complete() -> None:
    """Write the snapshot, if `begin` has prepared it and it is not complete yet.

    Any thread may call this.

    Raises:
        OSError: the snapshot could not be written, so modules still come from the installed files.
    """
    snapshot = kept_imports.current_snapshot()
    if isinstance(snapshot, _WritableSnapshot) and not snapshot.is_complete():
        snapshot.write()


def child_python(*options: str) -> tuple[list[str], list[int]]:
    """Return the command for a child Python that uses the snapshot, and the descriptors to pass.

    `options` are options of the interpreter. The caller appends `-m` and a module, or the path of a
    module, and then its arguments.
    """
    snapshot = kept_imports.current_snapshot()
    if not isinstance(snapshot, _WritableSnapshot):
        return [sys.executable, *options], []
    return [sys.executable, *options, "-c", snapshot.bootstrap], snapshot.descriptors()
