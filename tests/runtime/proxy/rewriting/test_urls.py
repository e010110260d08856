"""A client's text stays text in a redirect or a rewritten path, with and without the C code."""

import pytest

from tests.runtime.proxy.fast_path.traffic import exchange, warmed_up
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import scripted

WAYS = ([b"Proxy: x"], [], [])
"""The C code leaves a request with that field to Python."""

REDIRECTS = [
    ("/s?l=en{query}", "?q=tea", "/s?l=en&q=tea"),
    ("/s?l=en{query}", "?", "/s?l=en"),
    ("/s?l=en&{query}", "?q", "/s?l=en&q"),
    ("/s?{query}", "?q", "/s?q"),
    ("/s#top{query}", "?q", "/s?q#top"),
    ("/s?l#top{query}", "?q", "/s?l&q#top"),
    ("/s?l#/page{query}", "?q", "/s?l#/page?q"),
    ("/s/{1}?q={1}{query}", "a&b=c+d%20?e", "/s/a&b=c+d%20?q=a%26b%3Dc%2Bd%20&e"),
    ("/s?q={1}", "100%", "/s?q=100%25"),
    ("/s#q={1}", "a&b", "/s#q=a%26b"),
    ("/s/{1}{query}", "../a?/../", "/s//a?/../"),
    ("/s/{1}", "%2e%2E/a", "/s//a"),
]


async def test_each_placeholder_of_a_redirect_is_escaped_for_its_place(tmp_path):
    routes = [f'{{ path = "/{n}-*", redirect = "{to}" }}' for n, (to, *_) in enumerate(REDIRECTS)]
    async with scripted(tmp_path, listener=f"routes = [{', '.join(routes)}]") as rig:
        client = await rig.client()
        for number, (_, asked, expected) in enumerate(REDIRECTS):
            for lines in WAYS:
                await client.say(get(f"/{number}-{asked}".encode(), *lines))
                assert (await client.message())["location"].decode() == expected


@pytest.mark.parametrize(
    ("options", "asked", "sent"),
    [
        ('path = "/a", strip_prefix = "/a"', b"/a/%%361dmin", b"/%2561dmin"),
        ('path = "/a", strip_prefix = "/a"', b"/a/%6%31dmin/100%", b"/%2561dmin/100%"),
        ('path = "/a/*", rewrite = "/b/{1}"', b"/a/%%32e%%32e/c", b"/b/%252e%252e/c"),
        ('path = "/a*-*", rewrite = "/b/{1}{2}"', b"/a.%-2e/c", b"/b//c"),
    ],
)
async def test_a_stray_percent_sign_hides_no_path_from_routes(tmp_path, options, asked, sent):
    async with scripted(tmp_path, listener=f'routes = [{{ {options}, pool = "app" }}]') as rig:
        client, backend = await warmed_up(rig, get(), ok())
        for lines in WAYS:
            forwarded, _ = await exchange(client, backend, get(asked, *lines))
            assert forwarded.line == b"GET %b HTTP/1.1" % sent
