"""Routes that ask for a login: by users of a file, and by a service that the test plays."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from h2.errors import ErrorCodes
from structlog.testing import capture_logs

from meshlb.core.load.rate_limits import LimitSharing
from meshlb.proxy.logins.login_service import TRIES_MAX, AuthRequest
from meshlb.upstream.queueing import Queue
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.http2_end import accepted
from tests.runtime.proxy.logins.login_service import ALI, ASKS, USERS, asked, asking, basic
from tests.runtime.proxy.messages import chunked, get, head, ok, post, post_chunked
from tests.runtime.proxy.rig import LOGGED, Rig, eventually, log_lines, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.tunnels.opening import ACCEPTING, OPENING
from tests.runtime.proxy.wire import Message

GUARDED = f"""{LOGGED}
http2 = true
[[listener.routes]]
path = "/admin"
pool = "app"
users_file = "users"
headers = {{ set_request = {{ "X-User" = "{{user}}" }} }}
[[listener.routes]]
path = "/own"
pool = "app"
users_file = "users"
pass_password = true
[[listener.routes]]
path = "/old"
redirect = "/admin/"
users_file = "users"
"""
CLOSED = "WWW-Authenticate"


@asynccontextmanager
async def guarded(folder) -> AsyncIterator[Rig]:
    (folder / "users").write_text(USERS)
    async with scripted(folder, listener=GUARDED, sticky=BY_COOKIE) as rig:
        yield rig


async def heard(rig: Rig, request: bytes) -> Message:
    """What the backend gets of `request`."""
    client = await rig.exchange(request)
    backend = await rig.accept()
    message = await backend.message()
    await backend.answer(client, b"", b"Connection: close")
    return message


async def refusal(rig: Rig, request: bytes) -> Message:
    """The answer of a node that no backend has heard of."""
    answer = await rig.response_to(request)
    await rig.origins["s1"].nobody()
    return answer


async def test_only_users_get_in_and_the_backend_gets_the_name_but_not_the_password(tmp_path):
    async with guarded(tmp_path) as rig:
        for fields in ((), (basic("ali:open"),), (basic("baba:"),), (b"Authorization: Bearer a",)):
            answer = await refusal(rig, get(b"/admin/a", *fields))
            assert answer.status == 401
            assert answer[CLOSED] == b'Basic realm="login", charset="UTF-8"'
        for _ in range(2):  # Checked, and then known.
            request = await heard(rig, get(b"/admin/a", ALI, b"X_User: eve", b"x-user: eve"))
            assert request.all("x-user") == [b"ali"]
            assert "authorization" not in request
            assert "x_user" not in request
        assert (await heard(rig, get(b"/own", ALI)))["authorization"] == ALI[15:]
        assert (await heard(rig, get(b"/", ALI)))["authorization"] == ALI[15:]
    logged = [(line["target"], line["status"], line.get("user")) for line in log_lines(tmp_path)]
    assert logged[4:] == [
        ("/admin/a", 200, "ali"),
        ("/admin/a", 200, "ali"),
        ("/own", 200, "ali"),
        ("/", 200, None),
    ]


async def test_a_redirection_is_for_users_too(tmp_path):
    async with guarded(tmp_path) as rig:
        assert "location" not in await refusal(rig, get(b"/old"))
        assert (await refusal(rig, get(b"/old", ALI)))["location"] == b"/admin/"


@pytest.mark.parametrize(
    "path",
    [
        b"//admin",
        b"/x/../admin",
        b"/%61dmin",
        b"/x%2F..%2Fadmin;a=b",
        b"/admin;a",
        b"/x\\..\\admin",
    ],
)
async def test_no_other_spelling_of_a_path_gets_around_a_login(tmp_path, path):
    async with guarded(tmp_path) as rig:
        assert (await refusal(rig, get(path))).status == 401
        request = await heard(rig, get(path, ALI, b"X-User: eve"))
        assert request.all("x-user") == [b"ali"]


async def test_a_client_known_from_an_open_route_has_to_log_in_on_a_guarded_one(tmp_path):
    """The fast path goes by the cookies of sessions that this process knows."""
    async with guarded(tmp_path) as rig:
        client, backend = await rig.asked(get(b"/"))
        await backend.say(ok())
        cookie = b"Cookie: " + (await client.message()).cookie
        for path, fields, user in ((b"/", (), None), (b"/admin", (ALI,), b"ali")) * 3:
            await client.say(get(path, cookie, *fields))
            request = await backend.message()
            assert request.all("x-user") == ([] if user is None else [user])
            await backend.answer(client)
        assert (await client.response_to(get(b"/admin", cookie))).status == 401


async def test_a_changed_file_is_applied_by_the_next_reload(tmp_path):
    async with guarded(tmp_path) as rig:
        await heard(rig, get(b"/admin", ALI))
        (tmp_path / "users").write_text(USERS.replace("ali", "baba"))
        await heard(rig, get(b"/admin", ALI))
        await rig.reload()
        assert (await refusal(rig, get(b"/admin", ALI))).status == 401
        await heard(rig, get(b"/admin", basic("baba:open sesame")))


async def test_a_login_by_http2_takes_the_body_that_comes_meanwhile(tmp_path):
    async with guarded(tmp_path) as rig:
        client = await Http2Client.at(rig)
        refused = await client.answer(await client.ask("POST", "/admin", ends=False))
        assert (refused.status, refused["www-authenticate"][:5]) == (401, "Basic")
        stream = await client.ask(
            "POST", "/admin", ("authorization", ALI[15:].decode()), ends=False
        )
        await client.send(stream, b"abc", ends=True)
        backend = await rig.accept()
        assert (await backend.message()).body == b"abc"
        await backend.say(ok())
        assert (await client.answer(stream)).status == 200


# A service ---------------------------------------------------------------------------------

LETS_IN = ok(b"welcome", b"X-Name: ali", b"Set-Cookie: login=2; HttpOnly")


@pytest.fixture
async def rig(tmp_path) -> AsyncIterator[Rig]:
    async with asking(tmp_path) as running:
        yield running


async def test_a_request_goes_on_once_the_service_lets_it_in(rig: Rig):
    forged = (
        b"X-User: eve",
        b"X_Groups: admins",
        b"X-Original-URL: http://shop/",
        b"X-Secret: a",
    )
    own = (b"Cookie: login=1", b"Authorization: Bearer a", b"If-None-Match: *", *forged)
    client, service, question = await asked(rig, post(b"abc", *own, path=b"/app/a?b=/c"))
    assert question.line == b"GET /verify?a HTTP/1.1"
    assert (question["cookie"], question["authorization"]) == (b"login=1", b"Bearer a")
    for name in ("content-length", "if-none-match", "x-secret"):
        assert name not in question
    for name, value in {
        "host": b"shop",
        "x-forwarded-for": b"127.0.0.1",
        "x-forwarded-host": b"shop",
        "x-forwarded-method": b"POST",
        "x-forwarded-proto": b"http",
        "x-forwarded-uri": b"/app/a?b=/c",
        "x-original-method": b"POST",
        "x-original-uri": b"/app/a?b=/c",
        "x-original-url": b"http://shop/app/a?b=/c",
    }.items():
        assert question.all(name) == [value]
    await rig.origins["s1"].nobody()
    await service.say(LETS_IN)
    backend = await rig.accept()
    request = await backend.message()
    assert (request.line, request.body) == (b"POST /a?b=/c HTTP/1.1", b"abc")
    assert request.all("x-user") == [b"ali"]
    assert "x-groups" not in request
    assert "x_groups" not in request
    await backend.say(ok(b"", b"Set-Cookie: own=1"))
    response = await client.message()
    assert response.all("set-cookie") == [b"own=1", b"login=2; HttpOnly"]
    assert b"max-age=60" in response.all("cache-control")
    await client.ask(backend, get(b"/"))
    await backend.say(ok())
    assert "set-cookie" not in await client.message()


@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"POST"])
async def test_any_other_answer_of_the_service_is_the_clients(rig: Rig, method):
    request = post(b"abc", path=b"/app") if method == b"POST" else get(b"/app")
    client, service, _ = await asked(
        rig, method + request.partition(b" ")[1] + request.partition(b" ")[2]
    )
    await service.say(
        head(
            b"HTTP/1.1 303 See Other",
            b"Location: /login",
            b"Set-Cookie: state=1",
            b"Transfer-Encoding: chunked",
        ),
        b"3\r\nsee\r\n",
    )
    answer = await client.head()
    assert (answer.status, answer["location"], answer.cookie) == (303, b"/login", b"state=1")
    assert "cache-control" not in answer  # The way to the login is not the page.
    await service.say(b"0\r\n\r\n")
    if method != b"HEAD":
        await client.hear(b"3\r\nsee\r\n0\r\n\r\n")
    if method == b"POST":
        await client.ended()
    else:
        await client.ask(service, get(b"/app"))
        await service.say(LETS_IN)
        await (await rig.accept()).message()


async def test_the_service_is_asked_with_its_own_method_and_without_the_body(tmp_path):
    async with asking(tmp_path, ', method = "PUT"') as rig:
        _, _, question = await asked(rig, post(b"abc", path=b"/app"))
        assert question.line.startswith(b"PUT /verify")
        assert (question.all("content-length"), question["x-original-method"]) == ([b"0"], b"POST")


async def test_clients_without_a_login_are_sent_to_sign_in(tmp_path):
    sign_in = ', sign_in = "https://{host}/start?rd={path}&u={url}"'
    async with asking(tmp_path, sign_in) as rig:
        client, service, _ = await asked(rig, get(b"/app?a=b&c"))
        await service.say(head(b"HTTP/1.1 401 No", b"Set-Cookie: old=", b"Content-Length: 0"))
        answer = await client.message()
        assert (answer.status, answer.cookie) == (302, b"old=")
        assert answer["cache-control"] == b"no-store"
        escaped = b"%2Fapp%3Fa%3Db%26c"
        assert answer["location"] == b"https://shop/start?rd=%b&u=http%%3A%%2F%%2Fshop%b" % (
            escaped,
            escaped,
        )


async def test_the_service_and_the_login_page_learn_of_the_request_by_placeholders(tmp_path):
    sign_in = ', sign_in = "{scheme}://login.test/?rm={method}&rd={scheme}://{host}{target}"'
    asks = ASKS.replace("/verify", "/verify{{target}}")
    async with asking(tmp_path, sign_in, asks=asks) as rig:
        client, service, question = await asked(rig, post(b"", path=b"/app?b=%20&c"))
        assert question.line == b"GET /verify/app?a&b=%20&c HTTP/1.1"
        await service.say(head(b"HTTP/1.1 401 No", b"Content-Length: 0"))
        location = (await client.message())["location"]
        assert location == b"http://login.test/?rm=POST&rd=http://shop/app?b=%20&c"


async def test_a_service_that_is_down_or_silent_closes_the_door(rig: Rig, unhurried):
    with capture_logs() as logs:
        client, service, _ = await asked(rig, get(b"/app"))
        assert (await client.message()).status == 503
        await service.gone()
        client, service, _ = await asked(rig, get(b"/app"))
        await service.close()
        assert (await client.message()).status == 503
        rig.origins["l1"].close()
        assert (await refusal(rig, get(b"/app"))).status == 503
    reasons = [line["reason"] for line in logs if "login service" in line.get("reason", "")]
    assert reasons[0] == "the login service, pool `login`: did not answer in time"


@pytest.mark.parametrize("status", [200, 401])
async def test_the_answer_of_a_service_is_used_although_a_reset_follows_it(rig: Rig, status):
    client, service, _ = await asked(rig, get(b"/app"))
    service.say_now(b"HTTP/1.1 %d So\r\nContent-Length: 4\r\n\r\nbody" % status)
    service.reset()
    if status == 200:
        await (await rig.accept_request()).say(ok(b"body"))
    answer = await client.message()
    assert (answer.status, answer.body) == (status, b"body")


async def test_a_service_that_has_closed_an_idle_connection_is_asked_again(rig: Rig):
    client, service, _ = await asked(rig, get(b"/app"))
    await service.say(LETS_IN)
    backend = await rig.accept_request()
    await backend.answer(client)
    await client.ask(service, get(b"/app"))
    await service.close()
    service = await rig.accept_request("l1")
    await service.say(LETS_IN)
    await backend.message()


async def test_a_service_is_asked_by_so_many_at_a_time_as_it_takes(rig: Rig):
    clients = [await asked(rig, get(b"/app")) for _ in range(2)]
    for client, service, _ in clients:
        await service.say(LETS_IN)
        backend = await rig.accept_request()
        await backend.answer(client, b"", b"Connection: close")
    login = rig.backend("l1", "login")
    login.set_capacity(
        1,
        queue_timeout_s=60,
        reactor=rig.plane._reactor,
        limit_sharing=LimitSharing,
        redispatchable=Queue(),
    )
    for client, _, _ in clients:
        await client.say(get(b"/app"))
    await eventually(lambda: login.capacity is not None and len(login.capacity.waiting) == 1)
    assert login.connections == 1


async def test_a_websocket_and_a_body_in_pieces_wait_for_the_service(rig: Rig):
    client, service, question = await asked(rig, OPENING.replace(b"/chat", b"/app"))
    assert "upgrade" not in question
    await service.say(LETS_IN)
    backend = await rig.accept()
    assert (await backend.head())["x-user"] == b"ali"
    await backend.say(ACCEPTING)
    assert (await client.head()).cookie == b"login=2"
    await client.pass_to(backend, b"hello")
    request = post_chunked(b"a" * 100_000, b"b", path=b"/app")
    client = await rig.exchange(request[:1_000])
    await service.message()
    await client.say(request[1_000:50_000])
    await service.say(LETS_IN)
    backend = await rig.accept()
    await client.say(request[50_000:])
    assert (await backend.message()).body == b"a" * 100_000 + b"b"


async def test_http2_clients_get_the_answer_of_the_service_or_of_the_backend(rig: Rig):
    client = await Http2Client.at(rig)
    stream = await client.ask("POST", "/app", ends=False)
    await client.send(stream, b"abc")
    service = await rig.accept_request("l1")
    await service.say(head(b"HTTP/1.1 403 Forbidden", b"Content-Length: 2") + b"no")
    answer = await client.answer(stream)
    assert (answer.status, answer.body) == (403, b"no")
    stream = await client.ask("GET", "/app")
    service = await rig.accept_request("l1")
    await service.say(LETS_IN)
    backend = await rig.accept_request()
    await backend.say(ok(b"yes"))
    answer = await client.answer(stream)
    assert (answer.body, answer["set-cookie"]) == (b"yes", "login=2; HttpOnly")


async def test_nothing_is_left_of_a_client_that_leaves_before_its_answer(rig: Rig):
    client, service, _ = await asked(rig, get(b"/app"))
    await client.close()
    await service.gone()
    await eventually(lambda: rig.in_use["clients"] == 0)


async def test_each_client_stays_at_its_own_backend_of_the_service(tmp_path):
    async with asking(tmp_path, sticky='sticky = [{ by = "cookie" }]') as rig:
        client, service, _ = await asked(rig, get(b"/app"))
        await service.say(LETS_IN)
        backend = await rig.accept_request()
        await backend.say(ok())
        answer = await client.message()
        names = [cookie.partition(b"=")[0] for cookie in answer.all("set-cookie")]
        assert names == [b"MESHLB+login+http", b"login"]
        cookie = b"Cookie: " + answer.all("set-cookie")[0].partition(b";")[0]
        await client.say(get(b"/app", cookie))
        assert "cookie" not in await service.message()
        await service.say(LETS_IN)
        await backend.message()
        await backend.say(ok())
        assert (await client.message()).cookie == b"login=2"


CLOSES = (b"Connection: close",)
BEHIND_PROXY = 'trusted_proxies = ["127.0.0.1"]\nlogin_host = "host"\n'


async def let_in(rig: Rig, request: bytes, answer: bytes) -> Message:
    """What the backend hears once the service has let `request` in."""
    client, service, _ = await asked(rig, request)
    await service.say(answer)
    backend = await rig.accept()
    message = await backend.message()
    await backend.answer(client, b"", b"Connection: close")
    return message


async def test_the_service_hears_of_the_clients_address_from_the_node_alone(rig: Rig):
    forged = (b"X-Real-IP", b"X_Real_IP", b"True-Client-IP", b"CF-Connecting-IP", b"Client-Ip")
    forged += (b"X-Envoy-External-Address", b"X-Original-Forwarded-For")
    fields = [b"%b: 10.0.0.1" % name for name in forged]
    _, _, question = await asked(rig, get(b"/app", *fields, b"Forwarded: for=10.0.0.1"))
    assert b"10.0.0.1" not in b"".join(value for _, value in question.fields)
    assert question.all("x-real-ip") == [b"127.0.0.1"]
    assert question["cf-connecting-ip"] == b"127.0.0.1"


async def test_the_service_hears_no_address_that_a_trusted_proxy_has_only_passed_on(tmp_path):
    """Such proxies append to what a client has written, and services take the first address."""
    asks = BEHIND_PROXY + ASKS
    listed, elements = b"X-Forwarded-For: 10.0.0.1, 192.0.2.7", b"Forwarded: for=192.0.2.7;host=a"
    async with asking(tmp_path, asks=asks) as rig:
        _, _, question = await asked(rig, get(b"/app", listed, elements))
        assert question["x-forwarded-for"] == question["x-real-ip"] == b"192.0.2.7"
        assert question["forwarded"] == b'for=192.0.2.7;host="shop";proto=http'


async def test_the_pages_of_the_service_hear_the_same_address(tmp_path):
    asks = ASKS + '[[listener.routes]]\npath = "/login"\npool = "login"\n'
    async with asking(tmp_path, asks=asks) as rig:
        _, _, page = await asked(
            rig, get(b"/login", b"X-Real-IP: 10.0.0.1", b"True-Client-IP: 10.0.0.1")
        )
        assert page["x-real-ip"] == page["true-client-ip"] == b"127.0.0.1"


async def test_a_client_cannot_forge_the_fields_that_the_login_service_sets(rig: Rig):
    forged = b"X-Role: boss", b"X_Role: boss", b"Remote-Groups: boss", b"X-Other: a"
    said = ok(b"", b"X-Role: guest", b"Cache-Control: a", b"X-Request-ID: 1", b"Connection: close")
    own = b"Cache-Control: no-cache", b"X-Request-ID: 2"
    told = await let_in(rig, get(b"/app", *forged, *own), said)
    assert b"boss" not in b"".join(value for _, value in told.fields)
    assert (told["x-other"], told["cache-control"], told["x-request-id"]) == (
        b"a",
        b"no-cache",
        b"2",
    )


async def test_what_the_service_has_said_of_one_request_does_not_affect_the_next(rig: Rig):
    await let_in(rig, get(b"/app"), ok(b"", *CLOSES, b"X-Theme: light"))
    told = await let_in(rig, get(b"/app", b"X-Theme: dark"), ok(b"", *CLOSES))
    assert told["x-theme"] == b"dark"


@pytest.mark.parametrize("name", [b"X_Role", b"Remote-User"])
async def test_a_trailer_cannot_have_a_field_of_the_service(rig: Rig, name):
    request = post_chunked(b"a", path=b"/app").removesuffix(b"\r\n")
    client, service, _ = await asked(rig, request + name + b": boss\r\n\r\n")
    await service.say(ok(b"", *CLOSES, b"X-Role: guest"))
    assert (await client.message()).status == 400


async def test_a_client_cannot_forge_the_fields_of_the_service_through_a_trusted_proxy(tmp_path):
    described = b"X-Forwarded-Port: 8443", b"X-Forwarded-Proto: https", b"X-Forwarded-Host: shop"
    listed = b"X-Forwarded-For: 192.0.2.7"
    forged = b"X-Forwarded-User: boss", b"X-Forwarded-Team_Name: boss"
    identity = b"X-Forwarded-User: ali", b"X-Forwarded-Team-Name: guests"
    async with asking(tmp_path, asks=BEHIND_PROXY + ASKS) as rig:
        request = get(b"/app", *described, listed, *forged, b"X-Forwarded-Other: a")
        told = await let_in(rig, request, ok(b"", *CLOSES, *identity, *described, listed))
    assert b"boss" not in b"".join(value for _, value in told.fields)
    # A service may repeat the fields that describe the request, which the backend still needs.
    kept = [told[f"x-forwarded-{name}"] for name in ("for", "port", "proto", "host", "other")]
    assert kept == [b"192.0.2.7, 127.0.0.1", b"8443", b"https", b"shop", b"a"]


async def test_a_renamed_field_is_withheld_before_the_service_has_ever_sent_it(rig: Rig):
    told = await let_in(rig, get(b"/app", b"X-Name: boss", b"X_Name: boss"), ok(b"", *CLOSES))
    assert b"boss" not in b"".join(value for _, value in told.fields)


@pytest.mark.parametrize(
    ("path", "judged", "served"),
    [
        (b"/app/public/../private", [b"/app/private"], b"/private"),
        (b"/app/public/%2e%2E/private?a=/../b", [b"/app/private?a=/../b"], b"/private?a=/../b"),
        (b"/app/%70rivate", [b"/app/private"], b"/private"),
        (b"/app/a;b=c", [b"/app/a;b=c", b"/app/a"], b"/a;b=c"),
        (
            b"/app/x/..%2Fprivate",
            [b"/app/x/..%2Fprivate", b"/app/x/", b"/app/private"],
            b"/x/..%2Fprivate",
        ),
        (b"/app//a", [b"/app//a", b"/app/a"], b"//a"),
    ],
)
async def test_the_service_judges_each_path_that_a_backend_may_serve(
    rig: Rig, path, judged, served
):
    client, service, question = await asked(rig, get(path))
    for number, expected in enumerate(judged):
        if number:
            question = await service.message()
        assert question["x-forwarded-uri"] == question["x-original-uri"] == expected
        await rig.origins["s1"].nobody()
        await service.say(LETS_IN)
    backend = await rig.accept()
    assert (await backend.message()).line == b"GET %b HTTP/1.1" % served
    await backend.answer(client, b"", b"Connection: close")


async def test_a_pin_at_the_service_that_expires_between_two_readings_is_replaced(
    tmp_path, unhurried
):
    sticky = 'sticky = [{ by = "source-ip", ttl = "4s" }]'
    async with asking(tmp_path, ', timeout = "30s"', sticky) as rig:
        client, service, _ = await asked(rig, get(b"/app//a"))
        unhurried.jump(10)
        await service.say(LETS_IN)
        await service.message()
        assert [pin.is_live(rig.table.now()) for pin in rig.table.pins.values()] == [True]
        await service.say(LETS_IN)
        await (await rig.accept_request()).answer(client, b"", b"Connection: close")


async def test_a_login_that_is_renewed_at_the_first_of_two_readings_reaches_the_client(rig: Rig):
    same = b"Set-Cookie: seen=1"
    client, service, _ = await asked(rig, get(b"/app/a;b"))
    await service.say(ok(b"", *CLOSES, b"Set-Cookie: login=renewed", same))
    service = await rig.accept("l1")
    await service.message()
    await service.say(ok(b"", *CLOSES, same))
    backend = await rig.accept()
    await backend.message()
    await backend.say(ok(b"", *CLOSES))
    assert (await client.message()).all("set-cookie") == [b"login=renewed", b"seen=1"]


async def test_a_path_is_refused_if_any_of_its_readings_is_refused(rig: Rig):
    client, service, _ = await asked(rig, get(b"/app/public/..%2Fprivate"))
    await service.say(LETS_IN)
    await service.message()
    await service.say(head(b"HTTP/1.1 403 Forbidden", b"Content-Length: 0"))
    assert (await client.message()).status == 403
    await rig.origins["s1"].nobody()


PAGE = b"<!doctype html><title>Who are you?</title>"


@pytest.mark.parametrize(
    ("answer", "lets_in"),
    [
        (ok(PAGE, b"Content-Type: text/html"), False),
        (
            head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked")
            + b"2a\r\n%b\r\n0\r\n\r\n" % PAGE,
            False,
        ),
        (ok(b"\x1f\x8b", b"Content-Encoding: gzip"), False),
        (ok(b"ok", b"Content-Type: text/html"), True),
        (ok(b""), True),
    ],
)
async def test_a_page_for_everybody_is_no_permission_at_the_root(tmp_path, answer, lets_in):
    async with asking(tmp_path, asks=ASKS.replace("/verify?a", "/")) as rig:
        client, asked_at, question = await asked(rig, get(b"/app"))
        assert question.line == b"GET / HTTP/1.1"
        await asked_at.say(answer)
        if lets_in:
            await (await rig.accept()).message()
        else:
            assert (await client.message()).status == 503
            await rig.origins["s1"].nobody()


@pytest.mark.parametrize(
    ("change", "asks_again"),
    [
        (("max-age=60", "max-age=6"), False),
        (("X-Groups", "X-Roles"), True),
        (("verify", "v"), True),
        (("fields =", 'method = "PUT", fields ='), True),
    ],
)
async def test_only_a_changed_login_decides_again_on_a_buffered_upload(
    tmp_path, change, asks_again
):
    async with asking(tmp_path, asks=ASKS + "buffer_requests = true\n") as rig:
        client, service, _ = await asked(rig, post(b"ab", b"X-Name: eve", path=b"/app")[:-1])
        await service.say(LETS_IN)
        await eventually(lambda: rig.plane.stats.counters.buffers.memory_bytes == 1)
        await rig.reload(change)
        await client.say(b"b")
        if asks_again:
            await service.message()
            await service.say(ok(b"", b"X-Name: baba"))
        request = await (await rig.accept()).message()
        assert request.all("x-user") == [b"baba" if asks_again else b"ali"]
        assert "x-name" not in request


async def test_a_request_that_waits_for_a_backend_is_not_sent_to_the_service_again(rig):
    """Neither by the next process of an upgrade, nor after a reload that gives it another pool."""
    rig.origins["s1"].close()
    client, service, _ = await asked(rig, get(b"/app/a"))
    await service.say(LETS_IN)
    exchange = rig.downstreams[0].exchange
    await eventually(lambda: exchange.state.decision is not None)
    assert not exchange.release_for_handover()
    new = rig.add_backend("s2").replace("pool.app", "pool.new")
    await rig.reload(('"/app"\npool = "app"', '"/app"\npool = "new"'), more=new)
    backend = await rig.accept("s2")
    assert (await backend.message())["x-user"] == b"ali"
    await backend.answer(client)


async def test_a_service_that_refuses_every_stream_lets_nobody_in(tmp_path):
    async with asking(tmp_path, sticky='protocol = "h2"') as rig:
        client = await rig.exchange(get(b"/app"))
        with capture_logs() as logs:
            for _ in range(TRIES_MAX):
                service = await accepted(rig, "l1")
                stream_id, _ = await service.request()
                service.frames.reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
                await service.flush()
            assert (await client.message()).status == 503
        assert "refused" in str([line.get("reason") for line in logs]).lower(), logs
        await rig.origins["s1"].nobody()


@pytest.mark.parametrize(
    ("option", "status", "is_set"),
    [("true", 404, True), ("false", 404, False), ("false", 302, True)],
)
async def test_the_cookies_of_the_service_can_be_kept_from_errors(tmp_path, option, status, is_set):
    async with asking(tmp_path, f", cookies_on_errors = {option}") as rig:
        client, service, _ = await asked(rig, get(b"/app"))
        await service.say(LETS_IN)
        backend = await rig.accept_request()
        await backend.say(head(b"HTTP/1.1 %d X" % status, b"Content-Length: 0"))
        assert ("set-cookie" in await client.message()) == is_set


TWO_PROXIES = b"X-Forwarded-For: 192.0.2.1:4711, 10.0.0.5"


@pytest.mark.parametrize(
    "hosts",
    [
        [b"X-Forwarded-Host: outer.test"],
        [b"X-Forwarded-Host: forged.test, outer.test"],
        [b"X-Forwarded-Host: forged.test,forged.test,outer.test"],
        [b"X-Forwarded-Host: forged.test", b"x-forwarded-host: outer.test"],
        [b'X-Forwarded-Host: forged.test";a=", outer.test'],
        [b"X-Forwarded-Host: outer.test, inner.test", TWO_PROXIES],
        [b"X-Forwarded-Host: forged.test, outer.test, inner.test", TWO_PROXIES],
        [b"X-Forwarded-Host: forged.test, outer.test", b"X-Forwarded-For: 10.0.0.5, 192.0.2.1"],
        [b"X-Forwarded-Host: forged.test, outer.test", b"X-Forwarded-For: 192.0.2.1, 192.0.2.1"],
        [b"X-Forwarded-Host: forged.test, outer.test", b"X-Forwarded-For: 127.0.0.1, unknown"],
        [b"X-Forwarded-Host: outer.test", b"Forwarded: host=forged.test"],
        [b"X-Forwarded-Host: outer.test", b'Forwarded: HOST="forged.test", xhost=forged.test'],
        [b"X-Forwarded-Host: outer.test", b'Forwarded: host="outer.test" host=forged.test'],
    ],
)
async def test_a_service_learns_the_clients_url_but_no_forged_host_or_user(tmp_path, hosts):
    asks = 'trusted_proxies = ["127.0.0.1", "10.0.0.5"]\nlogin_host = "forwarded"\n' + ASKS
    rule = 'set_request.X-Forwarded-For = "{{client}}"'
    asks = asks.replace('set_response = {{ "Cache-Control" = "max-age=60" }}', rule)
    assert rule in asks
    stated = *hosts, b"X-Forwarded-Proto: https", b"Forwarded: proto=https"
    forged = b"Remote-User: forged", b"X_Original_URL: forged", b"X-Forwarded-Uri: forged"
    async with asking(tmp_path, ', host = "login.test"', asks=asks) as rig:
        _, service, question = await asked(rig, get(b"/app", b"Cookie: a=1", *stated, *forged))
        assert (question["host"], question["cookie"]) == (b"login.test", b"a=1")
        assert question["x-original-url"] == b"https://outer.test/app"
        assert b"forged" not in question.raw
        await service.say(LETS_IN)
        backend = await rig.origins["s1"].accept()
        request = await backend.message()
        assert request["x-forwarded-host"] == b"outer.test"
        assert b"forged" not in request["forwarded"]


def with_routes(*places: str, login_host: str = "host") -> str:
    """Return a listener behind a proxy, with a route that asks the service for each place."""
    auth = 'pool = "app"\nauth = {{ pool = "login", path = "/verify" }}'
    routes = [f"[[listener.routes]]\n{place}\n{auth}\n" for place in places]
    return BEHIND_PROXY.replace('"host"', f'"{login_host}"') + "".join(routes)


async def hosts_told(rig: Rig, host: bytes, *fields: bytes) -> tuple[Message, Message]:
    """Return the requests that the service and the backend get."""
    _, service, question = await asked(rig, head(b"GET / HTTP/1.1", b"Host: " + host, *fields))
    await service.say(LETS_IN)
    return question, await (await rig.origins["s1"].accept()).message()


ADMIN, WWW, ANY_HOST = 'host = "admin.test"', 'host = "www.test"', ""
NAMES_WWW = b"X-Forwarded-Host: www.test"


@pytest.mark.parametrize(
    ("places", "forged"),
    [
        ((ADMIN, WWW), NAMES_WWW),
        ((ADMIN, WWW), b"X-Forwarded-Host: WWW.Test.:443"),
        ((ADMIN, WWW), b"X-Forwarded-Host: other.test, www.test"),
        ((ADMIN, WWW), b"X-Forwarded-Host: www.test/?"),
        ((ADMIN, WWW), b"X-Forwarded_Host: www.test"),
        ((ADMIN, WWW), b"X_Forwarded_Host: www.test"),
        ((ADMIN, WWW), b"Forwarded: for=192.0.2.1;host=www.test"),
        ((ANY_HOST,), NAMES_WWW),
        (('host = "*.test"',), NAMES_WWW),
    ],
)
async def test_a_forwarded_host_does_not_open_the_route_of_another_host(tmp_path, places, forged):
    async with asking(tmp_path, asks=with_routes(*places)) as rig:
        for request in await hosts_told(rig, b"admin.test", forged):
            assert request.all("x-forwarded-host") == [b"admin.test"]
            assert b"www" not in request.raw.lower()


async def test_a_header_rule_overrides_the_judged_host_at_the_backend(tmp_path):
    rule = '\nheaders.set_request.X-Forwarded-Host = "www.test"'
    async with asking(tmp_path, asks=with_routes(ADMIN + rule, WWW)) as rig:
        question, request = await hosts_told(rig, b"admin.test", NAMES_WWW)
        assert question.all("x-forwarded-host") == [b"admin.test"]
        assert request.all("x-forwarded-host") == [b"www.test"]


async def test_the_pages_of_a_service_get_the_last_forwarded_host_although_a_route_names_it(
    tmp_path,
):
    """Another proxy may ask the service about that host."""
    pages = '[[listener.routes]]\nhost = "login.test"\npool = "login"\n'
    async with asking(tmp_path, asks=with_routes(WWW) + pages) as rig:
        for _ in range(2):  # The fast path may take a request once it knows the route.
            fields = b"Host: login.test", b"X-Forwarded-Host: forged.test, www.test"
            client, service, request = await asked(rig, head(b"GET / HTTP/1.1", *fields))
            assert request.all("x-forwarded-host") == [b"www.test"]
            await service.answer(client, b"", b"Connection: close")


async def test_a_forwarded_scheme_names_no_host_to_the_service(tmp_path):
    async with asking(tmp_path, asks=with_routes(ADMIN)) as rig:
        question, _ = await hosts_told(rig, b"admin.test", b"X-Forwarded-Proto: http://www.test/?")
        assert question.all("x-forwarded-proto") == [b"http"]


async def test_service_and_backend_get_only_the_forwarded_host_if_that_is_judged(tmp_path):
    async with asking(tmp_path, asks=with_routes(ANY_HOST, login_host="forwarded")) as rig:
        stated = NAMES_WWW, b"X-Forwarded-For: 192.0.2.1", b"Forwarded: host=origin.test"
        question, request = await hosts_told(rig, b"origin.test", *stated)
        assert question["x-original-url"] == b"http://www.test/"
        for told in (question, request):
            assert told.all("host") == told.all("x-forwarded-host") == [b"www.test"]
            assert b"origin" not in b"".join(value for _, value in told.fields)


async def test_a_reload_of_login_host_applies_to_the_next_request(tmp_path):
    async with asking(tmp_path, asks=with_routes(ANY_HOST, login_host="forwarded")) as rig:
        request = head(b"GET / HTTP/1.1", b"Host: admin.test", NAMES_WWW)
        client, service, question = await asked(rig, request)
        assert question["x-forwarded-host"] == b"www.test"
        await service.say(head(b"HTTP/1.1 401 X", b"Content-Length: 0", b"Connection: close"))
        await client.message()
        await rig.reload(('"forwarded"', '"host"'))
        _, _, question = await asked(rig, request)
        assert question["x-forwarded-host"] == b"admin.test"


@pytest.mark.parametrize(("login_host", "judged"), [("host", b"a"), ("forwarded", b"www.test")])
async def test_login_host_applies_to_http2(tmp_path, login_host, judged):
    asks = "http2 = true\n" + with_routes(ANY_HOST, login_host=login_host)
    async with asking(tmp_path, asks=asks) as rig:
        client = await Http2Client.at(rig)
        target = (":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", "/")
        await client.send_fields([*target, ("x-forwarded-host", "www.test")])
        service = await rig.accept("l1")
        assert (await service.message())["x-forwarded-host"] == judged
        await service.say(LETS_IN)
        assert (await (await rig.accept()).message())["host"] == judged


async def test_a_backend_gets_no_forged_host_through_a_proxy_that_states_none(tmp_path):
    stated = b"X-Forwarded-For: 192.0.2.1", b"Forwarded: host=forged.test"
    async with asking(tmp_path, asks=BEHIND_PROXY + ASKS) as rig:
        _, service, _ = await asked(rig, get(b"/app", *stated))
        await service.say(LETS_IN)
        backend = await rig.origins["s1"].accept()
        assert b"forged" not in (await backend.message()).raw


@pytest.mark.parametrize(("said", "status"), [(300, 300), (401, 302), (403, 403), (200, 503)])
async def test_the_first_refusal_is_final_and_only_a_401_leads_to_sign_in(tmp_path, said, status):
    asks = ASKS.replace("/verify?a", "/")
    async with asking(tmp_path, ', sign_in = "/start"', asks=asks) as rig:
        client, service, _ = await asked(rig, get(b"/app/two;readings"))
        await service.say(head(b"HTTP/1.1 %d X" % said, b"Content-Length: %d" % len(PAGE)))
        await service.dribble(PAGE, size=20)
        assert (await client.message()).status == status


async def test_a_page_at_the_named_path_admits_a_request_in_the_form_that_was_judged(tmp_path):
    async with asking(tmp_path, asks=ASKS.replace('strip_prefix = "/app"', "")) as rig:
        request = await let_in(rig, get(b"/app/a/../%62", ALI), ok(PAGE))
        assert (request.line, request["authorization"]) == (b"GET /app/b HTTP/1.1", ALI[15:])
        assert rig.backend("l1", "login").failures == 0


async def test_a_page_at_the_root_admits_a_request_if_the_path_says_so(tmp_path):
    async with asking(tmp_path, asks=ASKS.replace("/verify?a", "/?")) as rig:
        _, service, question = await asked(rig, get(b"/app"))
        assert question.line == b"GET / HTTP/1.1"
        await service.say(ok(PAGE))
        await rig.accept_request()


async def test_the_root_is_asked_for_an_uncompressed_response(tmp_path):
    async with asking(tmp_path, asks=ASKS.replace("/verify?a", "/")) as rig:
        _, _, question = await asked(rig, get(b"/app", b"Accept-Encoding: gzip"))
        assert "accept-encoding" not in question


async def test_the_service_judges_the_method_in_a_header_too(rig: Rig):
    request = post(b"a", b"X-HTTP-Method-Override: delete", path=b"/app")
    _, service, question = await asked(rig, request)
    assert question["x-forwarded-method"] == b"DELETE"
    await service.say(LETS_IN)
    assert (await service.message())["x-forwarded-method"] == b"POST"
    await service.say(LETS_IN)
    assert (await (await rig.accept()).message())["x-http-method-override"] == b"delete"


async def test_a_password_login_leaves_the_path_as_it_is(tmp_path):
    async with guarded(tmp_path) as rig:
        assert (await heard(rig, get(b"/admin/%62", ALI))).line == b"GET /admin/%62 HTTP/1.1"


@pytest.mark.parametrize(("is_reused", "said"), [(False, b""), (True, LETS_IN[:-1])])
async def test_a_service_that_breaks_off_has_failed_and_is_not_asked_again(rig, is_reused, said):
    client, service, _ = await asked(rig, get(b"/app"))
    if is_reused:
        await service.say(LETS_IN)
        await (await rig.accept_request()).answer(client)
        await client.ask(service, get(b"/app"))
    await service.say(said)
    await service.close()
    assert (await client.message()).status == 503
    assert rig.backend("l1", "login").failures == 1
    await rig.origins["l1"].nobody()


async def test_an_approval_that_does_not_end_in_time_is_a_failure(rig: Rig, unhurried):
    client, service, _ = await asked(rig, get(b"/app"))
    await service.say(LETS_IN[:-1])
    assert (await client.message()).status == 503
    assert rig.backend("l1", "login").failures == 1


async def test_a_refusal_that_breaks_off_ends_the_clients_connection(rig: Rig):
    client, service, _ = await asked(rig, get(b"/app"))
    await service.say(head(b"HTTP/1.1 403 No", b"Content-Length: 9"))
    assert (await client.head()).status == 403
    await service.close()
    await client.gone()


@pytest.mark.plants_bug
async def test_a_bug_in_forwarding_a_refusal_resets_the_clients_connection(rig: Rig, monkeypatch):
    client, service, _ = await asked(rig, get(b"/app"))
    await service.say(head(b"HTTP/1.1 403 No", b"Content-Length: 9"))
    assert (await client.head()).status == 403
    monkeypatch.setattr(AuthRequest, "on_response_body", None)
    with capture_logs() as logs:
        await service.say(b"no")
        assert await client.broken() == b""
        await service.gone()
    assert [line["event"] for line in logs] == ["internal error on a connection; closing it"]
    await rig.settled()


@pytest.mark.parametrize(
    ("line", "body"),
    [
        (b"GET /app HTTP/1.1", chunked(b"no")),
        (b"GET /app HTTP/1.0", b"no"),
        (b"HEAD /app HTTP/1.1", b""),
    ],
)
async def test_a_refusal_has_the_services_cookie_and_the_clients_framing(tmp_path, line, body):
    async with asking(tmp_path, sticky='sticky = [{ by = "cookie" }]') as rig:
        client, service, _ = await asked(rig, head(line, b"Host: shop", *CLOSES))
        await service.say(head(b"HTTP/1.1 401 No", b"Transfer-Encoding: chunked", *CLOSES))
        answer = await client.head()
        assert answer.status == 401
        assert answer.cookie.startswith(b"MESHLB+login")
        await service.say(chunked(b"no"))
        assert await client.rest() == body
        await service.gone()


async def test_a_removed_login_adds_no_fields_to_a_buffered_upload(tmp_path):
    async with asking(tmp_path, asks=ASKS + "buffer_requests = true\n") as rig:
        client, service, _ = await asked(rig, post(b"ab", path=b"/app")[:-1])
        await service.say(LETS_IN)
        await eventually(lambda: rig.plane.stats.counters.buffers.memory_bytes == 1)
        await rig.reload(("auth =", "# auth ="))
        await client.say(b"b")
        backend = await rig.accept()
        assert "x-user" not in await backend.message()
        assert "set-cookie" not in await backend.answer(client)


@pytest.mark.parametrize("scheme", [b"Negotiate", b"Bearer"])
async def test_a_connection_to_the_service_is_not_reused_after_a_login_by_negotiate(
    rig: Rig, scheme
):
    _, service, _ = await asked(rig, get(b"/app/a", b"Authorization: %b abc" % scheme))
    await service.say(ok(b""))
    await rig.accept_request("s1")
    if scheme == b"Negotiate":
        await service.ended()
    else:
        await rig.exchange(get(b"/app/b"))
        assert (await service.message())["x-original-uri"] == b"/app/b"


async def test_the_host_of_the_service_replaces_one_that_the_listener_sets(tmp_path):
    asks = ASKS.replace('remove_request = ["X-Secret"]', 'set_request = {{ Host = "inner" }}')
    async with asking(tmp_path, ', host = "login.example"', asks=asks) as rig:
        _, _, question = await asked(rig, get(b"/app/a"))
        assert question.all("host") == [b"login.example"]


OWN_ROUTE = """http2 = true
headers = { add_request = { X-Via = "node" }, set_request = { X-Site = "any" } }
[[listener.routes]]
HOST
path = "/*"
pool = "app"
rewrite = "/shop/{1}"
limit = { requests = 4, per = "1h" }
headers = { set_request = { X-Site = "shop", X-User = "guest" }, remove_request = ["X-Debug"] }
[[listener.routes]]
path = "/admin"
pool = "app"
"""
RULE_HEADERS = 'X-User = "{user}", X-Site = "all", X-Role = "staff", Host = "inner"'
FORGED = b"X-Site: eve", b"X-Debug: 1", b"X-User: eve", b"X-Role: eve"
WAYS_TO_A_LOGIN = [('host = "shop"', b"/admin"), ('host = "shop"', b"/Admin"), ("", b"/Admin")]


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize(("host", "path"), [*WAYS_TO_A_LOGIN, ('host = "shop"', b"/admin;a")])
async def test_a_request_keeps_its_own_route_under_the_password_of_another(tmp_path, host, path):
    (tmp_path / "users").write_text(USERS)
    login = f'users_file = "users"\nheaders.set_request = {{ {RULE_HEADERS} }}'
    async with scripted(tmp_path, listener=OWN_ROUTE.replace("HOST", host) + login) as rig:
        assert (await refusal(rig, get(path))).status == 401
        for _ in range(2):  # Checked, and then known.
            request = await heard(rig, get(path, ALI, *FORGED))
            assert request.line == b"GET /shop%b HTTP/1.1" % path
            names = "host", "x-site", "x-user", "x-role", "x-via", "x-debug", "authorization"
            values = [b",".join(request.all(name)) for name in names]
            assert values == [b"shop", b"shop", b"ali", b"staff", b"node", b"", b""]
        assert [(await refusal(rig, get(path))).status for _ in range(2)] == [401, 429]


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize(("host", "path"), WAYS_TO_A_LOGIN)
async def test_a_request_keeps_its_own_route_under_the_service_of_another(tmp_path, host, path):
    routes = OWN_ROUTE.replace("HOST", host)
    routes += 'auth = { pool = "login", path = "/verify", fields = ["X-User"] }'
    async with asking(tmp_path, asks=routes.replace("{", "{{").replace("}", "}}")) as rig:
        for _ in range(2):
            client, service, _ = await asked(rig, get(path, *FORGED))
            await service.say(ok(b"", b"X-User: ali", b"Connection: close"))
            backend = await rig.accept()
            request = await backend.message()
            await backend.answer(client, b"", b"Connection: close")
            assert request.line == b"GET /shop%b HTTP/1.1" % path
            values = [request.all(name) for name in ("x-site", "x-user", "x-debug")]
            assert values == [[b"shop"], [b"ali"], []]


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize(("own", "rule"), [("add", "set"), ("set", "add"), ("set", "default")])
async def test_the_user_of_an_added_login_replaces_each_value_of_the_own_route(tmp_path, own, rule):
    (tmp_path / "users").write_text(USERS)
    routes = f"""
        [[listener.routes]]
        pool = "app"
        headers.{own}_request.X-User = "guest"
        [[listener.routes]]
        path = "/admin"
        pool = "app"
        users_file = "users"
        headers.{rule}_request.X-User = "{{user}}"
    """
    async with scripted(tmp_path, listener=routes) as rig:
        for _ in range(2):
            request = await heard(rig, get(b"/Admin", ALI, b"X-User: eve"))
            assert request.all("x-user") == [b"ali"]
