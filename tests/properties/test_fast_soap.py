"""The C code finds the same key in a SOAP Header as expat, or leaves the envelope to it."""

import random

import pytest

from meshlb.native import is_compiled
from tests.fakes.soap import CLIENT_ID, element, envelope
from tests.fuzz.soap import ORDINARY, WORDS, compare_with_c

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")


@pytest.mark.parametrize("xml", ORDINARY, ids=range(len(ORDINARY)))
def test_an_ordinary_envelope_is_read_in_c_and_a_damaged_one_is_not_misread(xml):
    assert compare_with_c(xml)
    draw = random.Random(0)
    for at in range(len(xml)):
        compare_with_c(xml[:at])
        for word in draw.sample(("", *WORDS), 8):
            compare_with_c(xml[:at] + word.encode("latin-1") + xml[at + draw.randrange(3) :])


@pytest.mark.parametrize(
    "header_of",
    [
        lambda count: "<a>" * count + "</a>" * count,
        lambda count: "<a " + " ".join(f'b{n}=""' for n in range(count)) + "/>",
    ],
    ids=["depth", "attributes"],
)
def test_an_envelope_beyond_the_limits_of_c_is_left_to_python(header_of):
    key = element(CLIENT_ID, "k")
    taken = [compare_with_c(envelope(header_of(count), key).encode()) for count in range(80)]
    assert all(taken[:20])
    assert not taken[-1]
