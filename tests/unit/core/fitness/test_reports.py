import json
from pathlib import Path

import pytest

from meshlb.core.fitness.checks import ALL_DUTIES, Check, Reading
from meshlb.core.fitness.reports import (
    FITNESS,
    REASONS_BYTES_MAX,
    Report,
    WireReport,
    bounded_readings,
)
from meshlb.wire.limits import PAYLOAD_BYTES_MAX

VECTORS = json.loads((Path(__file__).parents[4] / "protocol/vectors/fitness.json").read_text())


@pytest.mark.parametrize("vector", VECTORS["valid"], ids=lambda vector: vector["name"])
def test_a_vector_is_read_and_written(vector) -> None:
    posting = FITNESS.unpack(bytes.fromhex(vector["hex"]))
    assert json.loads(json.dumps(posting)) == vector["fields"]
    if "unknown" in vector["name"]:
        assert posting.to_report() == Report(ALL_DUTIES)
    else:
        assert FITNESS.pack(WireReport(*posting[:3], *posting.to_report())).hex() == vector["hex"]


@pytest.mark.parametrize("vector", VECTORS["malformed"], ids=lambda vector: vector["name"])
def test_a_malformed_vector_is_refused(vector) -> None:
    with pytest.raises(ValueError, match="unexpected type"):
        FITNESS.unpack(bytes.fromhex(vector["hex"]))


def test_any_readings_fit_a_payload_and_those_of_the_machine_are_kept() -> None:
    pools = [Reading("a", Check.POOL, f"p{n}", n > 200, -1, "\udc80é\n" * 99) for n in range(400)]
    readings = bounded_readings([*pools, Reading("a", Check.CPU)])
    payload = FITNESS.pack(WireReport("a" * 63, 1, 1, *Report(readings=readings)))
    assert len(payload) + REASONS_BYTES_MAX < PAYLOAD_BYTES_MAX
    assert FITNESS.unpack(payload).to_report().readings == readings
    assert (readings[0].check, readings[-1].is_failing) == (Check.CPU, False)
