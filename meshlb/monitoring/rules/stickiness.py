"""The rule for findings about sticky pools whose sessions do not stick."""

from collections.abc import Iterator, Mapping
from typing import Final

from meshlb.core.affinity.rule_check import RuleCheck
from meshlb.core.affinity.samples import RuleFlaw
from meshlb.core.affinity.session_key import KeyRule
from meshlb.model import KeySource
from meshlb.monitoring.findings.finding import WARNING, Finding, Trouble

_DETAILS: Final = {
    RuleFlaw.WRONG_NAME: "backends set the cookie {cookie}, but the rule looks for {keys}",
    RuleFlaw.KEY_MISSING: "the rule looks for {keys}, but requests of a session come without it",
    RuleFlaw.KEY_CHANGES: "the rule looks for {keys}, which changes between a client's requests",
    RuleFlaw.EXPIRES_EARLY: "pins expire while clients still use the cookie {cookie};"
    " raise the rule's ttl or max_age",
    RuleFlaw.SHARED_ADDRESS: "clients share the address of a proxy, and so one backend;"
    " add that proxy to the listener's trusted_proxies",
    RuleFlaw.NOT_RETURNED: "the cookie {cookie} does not come back; a CDN or proxy may remove it",
    RuleFlaw.CROSS_SITE: "requests from other sites lack the cookie {cookie};"
    " it needs SameSite=None",
    RuleFlaw.NEEDS_TLS: "the cookie {cookie} is Secure, but clients use plain HTTP",
    RuleFlaw.NEEDS_SECURE: "browsers refuse the cookie {cookie}, as SameSite=None needs Secure",
    RuleFlaw.WRONG_DOMAIN: "the Domain of the cookie {cookie} does not cover the requested host",
    RuleFlaw.WRONG_PATH: "the Path of the cookie {cookie} does not cover the requested pages",
}

NOT_STICKY: Final = {
    flaw: Trouble(
        "stickiness",
        WARNING,
        "{pool}",
        text="The sticky rule of pool {pool} does not work",
        detail=_DETAILS[flaw],
    )
    for flaw in RuleFlaw
}


def of_stickiness(checks: Mapping[str, RuleCheck]) -> Iterator[Finding]:
    """Yield a finding for each pool whose check has found a fault."""
    for pool, check in checks.items():
        if check.fault is not None:
            keys = [_key_of(rule) for rule in check.rules]
            yield NOT_STICKY[check.fault.flaw](pool=pool, cookie=check.fault.cookie, keys=keys)


def _key_of(rule: KeyRule) -> str:
    if rule.is_by_url_path:
        return "the path"
    if rule.is_by_certificate:
        return "the client's certificate"
    return "the client's address" if rule.by is KeySource.SOURCE_IP else rule.name
