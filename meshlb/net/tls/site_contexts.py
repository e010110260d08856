"""Loads the certificates of sites (hosts from Kubernetes objects) when a client first needs one.

Making thousands of TLS contexts takes seconds, and most are never needed by a given process.
"""

from collections.abc import Callable, Iterable, Iterator
from errno import EMFILE, ENFILE, ENOMEM
from pathlib import Path
from typing import Generic, TypeVar

import structlog

from meshlb.config.schema.sites import Sites
from meshlb.core.protocols.tls.certificate_choice import Candidate

T = TypeVar("T")

log = structlog.get_logger()


class SiteContexts(Generic[T]):
    """The certificates of sites that clients have asked for so far."""

    def __init__(self, sites: Sites, load: Callable[[Path], Candidate[T]]) -> None:
        """Read no file yet; `load` does, or raises `ValueError`."""
        self._sites = sites
        self._load = load
        self._loaded: dict[Path, Candidate[T] | None] = {}
        """Certificates by path; None if unusable. A file's name changes with its content."""

    def use(self, sites: Sites, changed: Iterable[str]) -> None:
        """Use other sites from now on, which differ only in the `changed` hosts."""
        before = self._sites
        self._sites = sites
        for host in changed:
            old = before.hosts.get(host)
            new = sites.hosts.get(host)
            for path in {*(old.certificates if old else ())} - {*(new.certificates if new else ())}:
                self._loaded.pop(path, None)
        if before.default_certificate not in (None, sites.default_certificate):
            self._loaded.pop(before.default_certificate, None)

    @property
    def default(self) -> Candidate[T] | None:
        """The certificate for clients that get no other one, if there is a usable one."""
        path = self._sites.default_certificate
        return None if path is None else next(self._usable([path]), None)

    def find(self, host: str, name: str) -> Candidate[T] | None:
        """Return the certificate that the site of `host` has for clients that ask for `name`."""
        site = self._sites.hosts.get(host)
        if site is None or not site.certificates or not self._sites.lends_certificates(host, name):
            return None
        names = {name, f"*.{name.partition('.')[2]}"}
        for each in self._usable(site.certificates):
            if not names.isdisjoint(each.names):
                return each
        if (default := self.default) is not None and not names.isdisjoint(default.names):
            return None
        return next(self._usable(site.certificates[: site.named_certificates]), None)

    def _usable(self, paths: Iterable[Path]) -> Iterator[Candidate[T]]:
        for path in paths:
            if path not in self._loaded:
                try:
                    self._loaded[path] = self._load(path)
                except (ValueError, OSError) as error:
                    log.warning("cannot load the certificate of a Secret", reason=str(error))
                    if not _is_temporary(error):
                        self._loaded[path] = None
            if (loaded := self._loaded.get(path)) is not None:
                yield loaded


def _is_temporary(error: Exception) -> bool:
    """Return whether the node has only been short of descriptors or memory."""
    causes = (error, error.__context__)
    return any(getattr(each, "errno", None) in (EMFILE, ENFILE, ENOMEM) for each in causes)
