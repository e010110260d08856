"""Which clients of a listener become samples."""

from collections import Counter

from meshlb.outcomes import ClientSample
from meshlb.proxy.logs.sampling import KEPT_MAX, SAMPLES_PER_S_MAX, Candidate, Sampler


def asking(target: bytes, host: bytes = b"shop") -> Candidate:
    return "/a/", None, 200, 0.0, 0, b"GET %b HTTP/1.1\r\nHost: %b\r\n\r\n" % (target, host), b"::1"


def test_a_page_has_a_host_but_no_values_and_a_family_has_no_ids() -> None:
    some = [
        *map(asking, (b"/item/1?v=a", b"/item/1?v=b", b"/item/2?v=c")),
        asking(b"/item/1?v=a", b"x"),
    ]
    Sampler().sample([("app/s1", some)], samples := Counter[str]())
    first, *others = map(ClientSample.unpack, samples)
    alike = [(each.page == first.page, each.family == first.family) for each in others]
    assert alike == [(True, True), (False, True), (False, False)]
    assert [each.query == first.query for each in others] == [False, False, True]


def test_samples_are_bounded_and_busy_pools_do_not_crowd_out_a_quiet_one() -> None:
    samples = Counter[str]()
    busy = [(f"busy/s{n}", [asking(b"/")] * 8) for n in range(KEPT_MAX)]
    Sampler().sample([*busy, ("quiet/s1", [asking(b"/")])], samples)
    pools = Counter(ClientSample.unpack(key).pool for key in samples)
    assert pools == {"quiet": 1, "busy": SAMPLES_PER_S_MAX - 1}


def test_a_sample_says_whether_a_crawler_asks_and_whether_for_an_image() -> None:
    for line, expected in {
        b"User-Agent: Mozilla/5.0 (compatible; bingbot/2.0)": (1, 0),
        b"User-Agent: Mozilla/5.0 (Android 10; CUBOT X30)\r\nReferer: /spider": (0, 0),
        b"accept: image/avif,*/*": (0, 1),
        b"Accept: text/html,image/avif": (0, 0),
    }.items():
        candidate = ("", None, 200, 0.0, 0, b"GET / HTTP/1.1\r\n%b\r\n\r\n" % line, b"client")
        Sampler().sample([("app/s1", [candidate])], samples := Counter[str]())
        (sample,) = map(ClientSample.unpack, samples)
        assert (sample.is_crawler, sample.wants_image) == expected, line
