"""Evidence for rules, from only those fields that a test is about."""

from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.views import MemberView, StatusView


def evidence_from(status, members, *more, **named) -> Evidence:
    return Evidence(decode(StatusView, status), decode_each(MemberView, members), *more, **named)
