"""Says in a word whether each certificate is in order, by the rules that also raise its finding."""

from collections.abc import Iterable
from datetime import datetime

from meshlb.config.certificates.dates import Lifetime
from meshlb.config.certificates.trust import Expiry


def certificate_states(
    files: Iterable[Lifetime], from_acme: Iterable[tuple[tuple[str, ...], Expiry]], now: datetime
) -> dict[str, str]:
    """Return the state of each certificate, by its file or, if it is from ACME, by its names."""
    return {
        **{str(lifetime.path): _file_state(lifetime, now) for lifetime in files},
        **{",".join(names): _acme_state(expiry, now) for names, expiry in from_acme},
    }


def _file_state(lifetime: Lifetime, now: datetime) -> str:
    if lifetime.fault(now):
        return "expired" if now > lifetime.not_after else "invalid"
    return "expiring" if lifetime.validity_problem(now) else "valid"


def _acme_state(expiry: Expiry, now: datetime) -> str:
    if warning := expiry.warning(now):
        return "expired" if warning.is_error else "expiring"
    return "valid"
