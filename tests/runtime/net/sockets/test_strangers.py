import resource
from functools import partial

from meshlb.net.sockets.strangers import Strangers


def test_one_stranger_too_many_replaces_the_one_that_was_added_longest_ago() -> None:
    gone: list[str] = []
    a, b, c, d = (partial(gone.append, name) for name in "abcd")
    strangers = Strangers(2)
    assert [strangers.add(each) for each in (a, b, a, c)] == [False, False, False, True]
    strangers.discard(a)
    strangers.add(d)
    assert gone == ["b"]


def test_strangers_get_an_eighth_of_the_descriptors_at_most() -> None:
    before, strangers = resource.getrlimit(resource.RLIMIT_NOFILE), Strangers(64)
    resource.setrlimit(resource.RLIMIT_NOFILE, (160, before[1]))
    try:
        for _ in range(64):
            strangers.add(lambda: None)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    assert len(strangers) == 20
