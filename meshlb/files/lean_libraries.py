"""Keeps libraries from importing modules for features that meshlb never uses.

Owns the list of those imports. Only the listed importer gets a placeholder, so `sys.modules` stays
right for all other code. A placeholder imports the real module when it is used, and an importer
that fails with placeholders runs again without them. So another release of a library may load more,
but still works.
"""

import builtins
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.machinery import ModuleSpec, SourceFileLoader
from operator import attrgetter
from types import ModuleType
from typing import Any, Final

UNUSED: Final[Mapping[str, Mapping[str, str]]] = {
    "click.types": {"uuid": "UUID"},
    "hypercorn.logging": {"logging.config": "dictConfig fileConfig"},
    "hypercorn.trio": {"run": "worker_serve"},
    "hypercorn.typing": {"multiprocessing.synchronize": "Event"},
    "hypercorn.utils": {"multiprocessing.synchronize": "Event"},
    "prometheus_client.context_managers": {"decorator": "decorate", "timeit": "default_timer"},
    "prometheus_client.exposition": {
        "gzip": "",
        "http.server": "BaseHTTPRequestHandler",
        "socketserver": "ThreadingMixIn",
        "urllib.request": "BaseHandler HTTPHandler HTTPRedirectHandler HTTPSHandler Request"
        " build_opener HTTPRedirectHandler.http_error_302",
        "wsgiref.simple_server": "WSGIRequestHandler WSGIServer make_server",
    },
    "pydantic._internal._generate_schema": {"zoneinfo": "ZoneInfo"},
    "pydantic._internal._validators": {"zoneinfo": "ZoneInfo ZoneInfoNotFoundError"},
    "pydantic.plugin._loader": {"importlib.metadata": "entry_points"},
    "shutil": {"bz2": "", "lzma": ""},
    "structlog._native": {"asyncio": ""},
    "structlog.stdlib": {"asyncio": ""},
    "trio": {"_dtls": "DTLSChannel DTLSChannelStatistics DTLSEndpoint"},
}
"""By importer, the modules as it spells them, with the names that it needs just to be imported.

A feature that a node may use does not belong here: its import would block the event loop.
"""

REPLACED: Final[Mapping[str, Mapping[str, str | None]]] = {
    "starlette._utils": {"asyncio": "inspect"},
    "structlog.dev": {"rich": None},
    "structlog.tracebacks": {"rich": None},
}
"""By importer, the modules for which it gets another one, or an `ImportError`.

Starlette only wants `iscoroutinefunction`, and `logs.log_output` writes tracebacks as plain text.
"""


class _Placeholder:
    """A module that is imported when one of `names` is called, or another attribute is read."""

    def __init__(self, load: Callable[[], ModuleType], names: Sequence[str]) -> None:
        self.__load = load
        for name in names:  # A class also passes as a function, a base class and an annotation.
            owner, _, method = name.rpartition(".")
            call = staticmethod(partial(self.__call, name))
            placeholder = type(name, (), {"__new__": call})
            setattr(getattr(self, owner) if owner else self, method, placeholder)

    def __call(self, name: str, cls: type, /, *args: object, **kwargs: object) -> object:
        assert cls is attrgetter(name)(self), f"{cls} needs the real {name}; remove it from UNUSED"
        return attrgetter(name)(self.__load())(*args, **kwargs)

    def __getattr__(self, name: str) -> object:
        return getattr(self.__load(), name)


def _import(importer: str, name: str, *args: Any) -> object:
    """Carry out an import statement of `importer`."""
    if (names := UNUSED.get(importer, {}).get(name)) is not None:
        return _Placeholder(partial(__import__, name, *args), names.split())
    if (other := REPLACED.get(importer, {}).get(name, name)) is None:
        raise ModuleNotFoundError(name)
    wanted = args[2] if other != name else None
    is_fitting = wanted and all(hasattr(__import__(other), each) for each in wanted)
    return __import__(other if is_fitting else name, *args)


def _execute(run: Callable[[ModuleType], None], module: ModuleType) -> None:
    """Run the code of a listed importer, with placeholders if it accepts them."""
    names = vars(module)
    names["__builtins__"] = vars(builtins) | {"__import__": partial(_import, module.__name__)}
    try:
        run(module)
    except Exception:  # An error that has another cause is raised again.
        names["__builtins__"] = vars(builtins)
        run(module)


class _ImporterFinder:
    """An item of `sys.meta_path` that gives each listed importer its own `__import__`."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        if name not in UNUSED and name not in REPLACED:
            return None
        others = (each for each in sys.meta_path if each is not _ImporterFinder)
        spec = next(filter(None, (each.find_spec(name, path) for each in others)), None)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            vars(spec.loader)["exec_module"] = partial(_execute, spec.loader.exec_module)
        return spec


def skip_unused_imports() -> None:
    """Apply the lists to the libraries that this process has not imported yet."""
    if _ImporterFinder not in sys.meta_path:
        sys.meta_path.insert(0, _ImporterFinder)
