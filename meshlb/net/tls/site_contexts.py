"""Loads the certificates of sites (hosts from Kubernetes objects) when a client first needs one.

Making thousands of TLS contexts takes seconds, and most are never needed by a given process.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from errno import EMFILE, ENFILE, ENOMEM
from pathlib import Path

import structlog

from meshlb.config.schema.sites import Sites
from meshlb.core.protocols.tls.certificate_choice import Candidate, ClientOffer

log = structlog.get_logger()


class SiteContexts[T]:
    """The certificates of sites that clients have asked for so far.

    Each is a `Candidate`: a TLS context, with the names and dates by which it is chosen.
    """

    def __init__(self, sites: Sites, load: Callable[[Path], Candidate[T]]) -> None:
        """Read no file yet; `load` reads one when it is needed, or raises `ValueError`."""
        self._sites = sites
        self._load = load
        self._loaded: dict[Path, Candidate[T] | None] = {}
        """The certificates by path; None for an unusable file. A file's name changes with its
        content, so an entry does not become stale.
        """

    def update_sites(self, sites: Sites, changed: Iterable[str]) -> None:
        """Switch to `sites`, and forget the certificates that their hosts no longer have.

        `changed` are the hosts in which they differ from the current sites.
        """
        previous = self._sites
        self._sites = sites
        for host in changed:
            old_site = previous.hosts.get(host)
            new_site = sites.hosts.get(host)
            old_paths = {*(old_site.certificates if old_site else ())}
            new_paths = {*(new_site.certificates if new_site else ())}
            for path in old_paths - new_paths:
                self._loaded.pop(path, None)
        if previous.default_certificate not in (None, sites.default_certificate):
            self._loaded.pop(previous.default_certificate, None)

    @property
    def default(self) -> Candidate[T] | None:
        """The certificate for clients that get no other one, if there is a usable one."""
        path = self._sites.default_certificate
        return None if path is None else next(self._usable([path]), None)

    def find(
        self, host: str, name: str, now: float, offer: ClientOffer | None = None
    ) -> Candidate[T] | None:
        """Return the certificate that the site of `host` has for the SNI name `name`, or None.

        `host` is the site's key, which may be a wildcard such as `*.example.com`. A certificate
        that is valid at the Unix time `now` is preferred, and among those the first whose type of
        key suits the client's `offer`, if that is known.
        """
        site = self._sites.hosts.get(host)
        if (
            site is None
            or not site.certificates
            # A Gateway's wildcard must not serve a more specific site that its listener excludes.
            or not self._sites.may_offer_certificates(host, name)
        ):
            return None

        matching_names = {name, f"*.{name.partition('.')[2]}"}
        unsupported = out_of_date = None
        for candidate in self._usable(site.certificates):
            if matching_names.isdisjoint(candidate.names):
                continue
            if not candidate.not_before <= now <= candidate.not_after:
                out_of_date = out_of_date or candidate
            elif offer is not None and offer.rank(candidate.key_type) == math.inf:
                unsupported = unsupported or candidate
            else:
                return candidate
        if (fallback := unsupported or out_of_date) is not None:
            return fallback

        # None of the site's certificates is valid for the name. If the default one is, leave the
        # client to that.
        if (default := self.default) is not None and not matching_names.isdisjoint(default.names):
            return None
        # The site's first `named_certificates` are used even if they are not valid for the name.
        return next(self._usable(site.certificates[: site.named_certificates]), None)

    def _usable(self, paths: Iterable[Path]) -> Iterator[Candidate[T]]:
        """Yield the certificates at `paths`, loading them if needed; skip unusable ones."""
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
    """Return whether `error` only means that the node was short of descriptors or memory."""
    causes = (error, error.__context__)
    return any(getattr(cause, "errno", None) in (EMFILE, ENFILE, ENOMEM) for cause in causes)
