"""Keeps libraries from loading those of their dependencies that a node does not use.

Each module of such a library gets `__lazy_modules__` (PEP 810) before it runs. So the import still
works if the library does use it after all.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Final

UNUSED_IMPORTS: Final = {
    "hypercorn": ("hypercorn.protocol.h2", "hypercorn.trio.run", "logging.config"),
    "structlog": ("asyncio",),
}
"""For each library, the modules that it imports and a node does not use; about 3 MB in all."""


class _Finder:
    """Finds the submodules of the libraries in `UNUSED_IMPORTS`, as an item of `sys.meta_path`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if path is None or name.partition(".")[0] not in UNUSED_IMPORTS:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            vars(spec.loader)["create_module"] = _create_module  # Each module has its own loader.
        return spec


def _create_module(spec: ModuleSpec) -> ModuleType:
    module = ModuleType(spec.name)
    vars(module)["__lazy_modules__"] = UNUSED_IMPORTS[spec.name.partition(".")[0]]
    return module


def defer_unused_imports() -> None:
    """Make the `UNUSED_IMPORTS` lazy in the libraries that this process imports from now on."""
    sys.meta_path.insert(0, _Finder())
