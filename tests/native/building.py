"""Builds the C code for tests, with its assertions.

`hooks.c` lets tests call parts of the fast path. It is linked with those parts into a module of its
own, so the module that users get has no code for tests.
"""

import fcntl
import importlib
import os
import shlex
import subprocess
import sysconfig
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

from meshlb.native import is_compiled

ROOT = Path(__file__).parents[2]
NATIVE = Path("meshlb/proxy/native")
SUFFIX = sysconfig.get_config_var("EXT_SUFFIX")
MODULE_OPTIONS = (
    *("-fPIC", "-fvisibility=hidden"),
    *("-isystem", sysconfig.get_path("include"), "-iquote", NATIVE),
)

HOOKS = Path(f"tests/native/_hooks{SUFFIX}")
HOOKED_PARTS = (
    *("http1_syntax.c", "python_objects.c", "http2/hpack_syntax.c", "http2/syntax.c"),
    "http2/control.c",
    *("plan/facts.c", "plan/paths.c", "plan/rate_limits.c", "plan/text_syntax.c"),
    *("plan/soap_syntax.c", "tls_syntax.c"),
)
HOOK_SOURCES = (HOOKS.with_name("hooks.c"), *(NATIVE / name for name in HOOKED_PARTS))


def build(root: Path, module: Path, sources: Iterable[Path], compiler: Iterable[str]) -> None:
    """Compile `sources` into `module`; both are relative to `root`."""
    unfinished = module.with_suffix(".new.so")
    argv = [*compiler, "-shared", *MODULE_OPTIONS, *sources]
    subprocess.run([*argv, "-o", unfinished], cwd=root, check=True)
    (root / unfinished).replace(root / module)


@cache
def hooks() -> ModuleType:
    """Return the module of `hooks.c`, after building it if a source has changed."""
    inputs = [Path(__file__), ROOT / HOOK_SOURCES[0], *(ROOT / NATIVE).rglob("*.[ch]")]
    changed_at = max(path.stat().st_mtime for path in inputs)
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Tests run in several processes.
        if not (ROOT / HOOKS).exists() or (ROOT / HOOKS).stat().st_mtime < changed_at:
            compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
            build(ROOT, HOOKS, HOOK_SOURCES, [*compiler, "-O2", "-fwrapv"])
    importlib.invalidate_caches()
    return importlib.import_module("tests.native._hooks")


def hook(name: str) -> Callable[..., Any]:
    """Return a function of `hooks.c`; where nothing is compiled, one that leaves all to Python."""
    return getattr(hooks(), name) if is_compiled() else lambda *_: None
