from meshlb.wire.refusal import Refusal


def test_a_reason_that_only_a_later_version_knows_is_unknown() -> None:
    assert Refusal.of("full-moon") is Refusal.UNKNOWN
