"""A form from another site comes without the load-balancer cookie, and must not replace it."""

import pytest

from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.logins.login_service import asked, asking
from tests.runtime.proxy.messages import get, head, ok, post
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.sticky import BY_COOKIE, sealed, with_cookie

NAVIGATION = b"Upgrade-Insecure-Requests: 1"
CROSS_SITE = b"Sec-Fetch-Site: cross-site"
FORM = (CROSS_SITE, b"Sec-Fetch-Mode: navigate")
SEE_OTHER = head(b"HTTP/1.1 303 See Other", b"Location: /thanks", b"Content-Length: 0")

EXCHANGES = {
    "a form": (post(b"a", *FORM), SEE_OTHER, False),
    "a form that gets a page": (post(b"a", *FORM), ok(), False),
    "a form without TLS": (post(b"a", NAVIGATION, b"Origin: http://bank"), SEE_OTHER, False),
    "a form from TLS to none": (post(b"a", NAVIGATION, b"Origin: null"), SEE_OTHER, False),
    "a form with the cookie of another pool": (
        post(b"a", *FORM, with_cookie(sealed(pool="other"))),
        SEE_OTHER,
        False,
    ),
    "a form that begins a session": (post(b"a", *FORM), ok(b"", b"set-cookie: app=1"), True),
    "a form of the site": (post(b"a", b"Sec-Fetch-Site: same-site", FORM[1]), SEE_OTHER, True),
    "a form of the site without TLS": (post(b"a", NAVIGATION, b"Origin: http://shop"), ok(), True),
    "a link": (get(b"/", *FORM), ok(), True),
    "a script": (post(b"a", CROSS_SITE, b"Sec-Fetch-Mode: cors"), ok(), True),
    "a script without TLS": (post(b"a", b"Origin: http://bank"), ok(), True),
    "a program": (post(b"a"), ok(), True),
}


@pytest.mark.parametrize("name", EXCHANGES)
async def test_a_cross_site_form_gets_our_cookie_only_with_one_of_the_backend(tmp_path, name):
    request, response, gets_cookie = EXCHANGES[name]
    unusual = request.replace(b"\r\n", b"\r\nProxy: x\r\n", 1)  # Python serves this one.
    async with scripted(tmp_path, sticky=BY_COOKIE) as rig:
        client, backend = await rig.asked(get())
        await backend.answer(client)
        for each in (request, unusual, request):
            await client.ask(backend, each)
            await backend.say(response)
            cookies = (await client.message()).all("set-cookie")
            assert any(cookie.startswith(b"MESHLB") for cookie in cookies) is gets_cookie


async def test_a_cross_site_form_by_http2_gets_no_cookie(tmp_path):
    async with scripted(tmp_path, sticky=BY_COOKIE, listener="http2 = true") as rig:
        rig.record()
        client = await Http2Client.at(rig)
        for site, count in [("same-origin", 1), ("cross-site", 0)] * 2:
            fields = ("sec-fetch-site", site), ("sec-fetch-mode", "navigate")
            stream = await client.ask("POST", "/", *fields, ("content-length", "0"))
            assert len((await client.answer(stream)).all("set-cookie")) == count


async def test_a_cookie_that_browsers_never_withhold_is_set_for_a_cross_site_form(tmp_path):
    async with scripted(tmp_path, sticky=BY_COOKIE + '\nsame_site = "none"') as rig:
        client, backend = await rig.asked(post(b"a", *FORM))
        assert (await backend.answer(client)).all("set-cookie")


@pytest.mark.parametrize("status", [200, 302, 401, 403])
@pytest.mark.parametrize("sign_in", ["", ', sign_in = "https://login.example/"'])
@pytest.mark.parametrize(
    ("fields", "service_fields", "gets_cookie"),
    [(FORM, (), False), (FORM, (b"Set-Cookie: login=1",), True), ((), (), True)],
)
async def test_the_same_holds_for_the_cookie_of_a_login_service(
    tmp_path, status, sign_in, fields, service_fields, gets_cookie
):
    async with asking(tmp_path, sign_in, sticky='sticky = [{ by = "cookie" }]') as rig:
        client, service, _ = await asked(rig, post(b"a", *fields, path=b"/app"))
        await service.say(head(b"HTTP/1.1 %d X" % status, b"Content-Length: 0", *service_fields))
        if status == 200:
            await (await rig.accept_request()).say(ok())
        cookies = (await client.message()).all("set-cookie")
        assert any(cookie.startswith(b"MESHLB") for cookie in cookies) is gets_cookie
