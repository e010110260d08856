"""The finding about a sticky rule names its cause, and keeps its id when that changes."""

from meshlb.core.affinity.diagnosis.rule_check import RuleCheck, RuleFault
from meshlb.core.affinity.diagnosis.samples import RuleFlaw
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.model import StickyBy
from meshlb.monitoring.rules.stickiness import stickiness_findings


def test_each_cause_has_its_own_words_and_the_same_id() -> None:
    rules = [KeyRule(StickyBy.APP_COOKIE, "JSESSIONID", 60)]
    checks = (RuleCheck(rules, 0, RuleFault(flaw, "SESSION")) for flaw in RuleFlaw)
    found = [each for check in checks for each in stickiness_findings({"app": check})]
    assert found[0].detail == "backends set the cookie SESSION, but the rule looks for JSESSIONID"
    assert len({each.detail for each in found}) == len(RuleFlaw)
    assert len({each.id for each in found}) == 1
