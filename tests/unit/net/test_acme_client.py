"""What an authority says in words that Pebble does not know, played by a server on loopback."""

import contextlib
import http.server
import json
import math
import time
from base64 import urlsafe_b64decode
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from meshlb.errors import AuthorityError
from meshlb.net.acme_client import (
    CHAIN_BYTES_MAX,
    NONCE_ATTEMPTS_MAX,
    Account,
    AuthorityClient,
    RenewalWindow,
    certificate_id,
    describe_problem,
    names_blamed_by,
    parse_retry_after,
)
from meshlb.net.tls.made_certificates import new_key
from tests.fakes.certificates import Authority
from tests.fakes.servers import Quiet, in_thread
from tests.fakes.time_zone import time_zone

Answer = tuple[int, dict[str, str], Any]


class Handler(Quiet, http.server.BaseHTTPRequestHandler):
    """Answers by the paths in `answers`, several in turn; nonces are never at fault."""

    answers: dict[str, Any]
    said: list[tuple[str, Any]]

    def do_HEAD(self) -> None:
        self._answer(200, {}, b"")

    def do_GET(self) -> None:
        answer = self.answers["/renewal" if "renewal" in self.path else self.path]
        status, fields, content = answer if isinstance(answer, tuple) else answer.pop(0)
        self._answer(status, fields, json.dumps(content).encode())

    def do_POST(self) -> None:
        signed = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        said = signed["payload"]
        text = urlsafe_b64decode(said + "=" * (-len(said) % 4))
        self.said.append((self.path, json.loads(text or "null")))
        self.do_GET()

    def _answer(self, status: int, fields: dict[str, str], content: bytes) -> None:
        self.send_response(status)
        usual = {"Replay-Nonce": "bm9uY2U", "Content-Type": "application/json"}
        for name, value in {**usual, "Content-Length": str(len(content)), **fields}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)


class Played:
    """An authority whose `answers` a test writes; `said` is what it has been told."""

    def __init__(self, site: str, signer: Authority) -> None:
        self.site, self.signer = site, signer
        places = ("newNonce", "newAccount", "newOrder")
        self.said = Handler.said = []
        self.answers = Handler.answers = {
            "/dir": (200, {}, {name: f"{site}/{name}" for name in places}),
            "/newAccount": (201, {"Location": f"{site}/account"}, {"status": "valid"}),
        }
        self.clients: list[AuthorityClient] = []

    def client(self, **more: Any) -> AuthorityClient:
        account = Account(f"{self.site}/dir", new_key(), ca_file=self.signer.ca, **more)
        self.clients.append(AuthorityClient(account))
        return self.clients[-1]

    def ordered(self, *names: str, **more: Any) -> Answer:
        """An order, as the authority gives it."""
        order = {
            "status": "pending",
            "identifiers": [{"type": "dns", "value": name} for name in names],
            "authorizations": [f"{self.site}/{name}" for name in names],
            "finalize": f"{self.site}/finalize",
        }
        return 201, {"Location": f"{self.site}/order"}, {**order, **more}


@pytest.fixture
def played(tmp_path: Path) -> Iterator[Played]:
    signer = Authority(tmp_path)
    context = signer.sign("localhost").server_context()
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    with in_thread(server):
        played = Played(f"https://localhost:{server.server_port}", signer)
        yield played
        for client in played.clients:
            client.close()


def problem(kind: str, **more: str) -> dict[str, str]:
    return {"type": f"urn:ietf:params:acme:error:{kind}", "detail": "no", **more}


def test_the_server_is_verified_with_the_given_cas_alone(
    played: Played, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(played.signer.ca))
    other = Authority(played.signer.directory, "other")
    with pytest.raises(AuthorityError, match="CERTIFICATE_VERIFY_FAILED"):
        AuthorityClient(Account(f"{played.site}/dir", new_key(), ca_file=other.ca))
    by_address = played.site.replace("localhost", "127.0.0.1")
    with pytest.raises(AuthorityError, match=r"mismatch|doesn't match"):
        AuthorityClient(Account(f"{by_address}/dir", new_key(), ca_file=played.signer.ca))


def test_an_authority_that_is_asked_too_often_says_when_to_come_back(played: Played) -> None:
    client = played.client()
    played.answers["/newOrder"] = (429, {"Retry-After": "7200"}, problem("rateLimited"))
    with pytest.raises(AuthorityError, match=r"^rateLimited: no$") as refused:
        client.order(["a.test"])
    assert (refused.value.retry_after_s, refused.value.was_reached) == (7_200.0, True)
    played.answers["/newOrder"] = (500, {}, problem("serverInternal"))
    with pytest.raises(AuthorityError) as refused:
        client.order(["a.test"])
    assert (refused.value.retry_after_s, refused.value.was_reached) == (0.0, False)


def test_user_action_required_includes_the_cas_url(played: Played) -> None:
    client = played.client()
    wanted = problem("userActionRequired", instance="https://ca.test/terms")
    played.answers["/newOrder"] = (403, {}, wanted)
    with pytest.raises(AuthorityError, match=r"userActionRequired: no; see https://ca.test/terms"):
        client.order(["a.test"])


def test_terms_of_service_need_accept_terms(played: Played) -> None:
    played.answers["/dir"][2]["meta"] = {"termsOfService": "https://ca.test/terms"}
    played.answers["/newOrder"] = played.ordered()
    for accepts_terms in (False, True):
        client = played.client(accepts_terms=accepts_terms)
        refused = pytest.raises(AuthorityError, match=r"accept_terms.*https://ca.test/terms")
        with contextlib.nullcontext() if accepts_terms else refused:
            client.order(["a.test"])


def test_an_authority_may_say_when_to_renew(played: Played) -> None:
    chain = played.signer.sign("a.test").cert.read_bytes()
    client = played.client()
    assert client.renewal(chain) == RenewalWindow()
    played.answers["/dir"][2]["renewalInfo"] = f"{played.site}/renewal"
    window = {"start": "2040-01-01T00:00:00Z", "end": "2040-01-02T00:00:00Z"}
    said = {"suggestedWindow": window, "explanationURL": "https://ca.test/why"}
    client = played.client()
    for field, wait_s in (("3600", 3_600.0), ("0", 0.0), ("soon", None), ("9" * 400, math.inf)):
        played.answers["/renewal"] = (200, {"Retry-After": field}, said)
        at, ask_after_s, see = client.renewal(chain)
        assert at is not None
        assert 2_208_988_800 <= at <= 2_208_988_800 + 86_400
        assert (ask_after_s, see) == (wait_s, "https://ca.test/why")
    window["end"] = window["start"]
    with pytest.raises(AuthorityError, match="ends before it begins"):
        client.renewal(chain)
    assert not played.said  # It takes no account.


def test_a_renewal_names_its_predecessor_unless_the_authority_refuses_that(played: Played) -> None:
    chain, good = played.signer.sign("a.test").cert.read_bytes(), played.ordered("a.test")
    played.answers["/newOrder"] = good
    client = played.client()
    client.order(["a.test"], predecessor=chain)
    assert "replaces" not in played.said.pop()[1]
    played.answers["/dir"][2]["renewalInfo"] = f"{played.site}/renewal"
    refusals = [
        (409, {}, problem("alreadyReplaced")),
        (404, {}, problem("malformed")),
        (403, {}, problem("unauthorized")),
        (500, {}, problem("serverInternal")),
    ]
    for refusal in refusals:
        played.answers["/newOrder"] = [refusal, good]
        client = played.client()
        assert client.order(["a.test"], predecessor=chain).names == ["a.test"]
        (_, first), (_, second) = played.said[-2:]
        assert (first["replaces"], "replaces" in second) == (certificate_id(chain), False)
    played.answers["/newOrder"] = [(429, {}, problem("rateLimited"))]
    client = played.client()
    with pytest.raises(AuthorityError, match="rateLimited"):
        client.order(["a.test"], predecessor=chain)


EXAMPLE = b"""-----BEGIN CERTIFICATE-----
MIIBQzCB66ADAgECAgUAh2VDITAKBggqhkjOPQQDAjAVMRMwEQYDVQQDEwpFeGFt
cGxlIENBMCIYDzAwMDEwMTAxMDAwMDAwWhgPMDAwMTAxMDEwMDAwMDBaMBYxFDAS
BgNVBAMTC2V4YW1wbGUuY29tMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEeBZu
7cbpAYNXZLbbh8rNIzuOoqOOtmxA1v7cRm//AwyMwWxyHz4zfwmBhcSrf47NUAFf
qzLQ2PPQxdTXREYEnKMjMCEwHwYDVR0jBBgwFoAUaYhba4dGQEHhs3uEe6CuLN4B
yNQwCgYIKoZIzj0EAwIDRwAwRAIge09+S5TZAlw5tgtiVvuERV6cT4mfutXIlwTb
+FYN/8oCIClDsqBklhB9KAelFiYt9+6FDj3z4KGVelYM5MdsO3pK
-----END CERTIFICATE-----
"""


def test_the_name_of_a_certificate_is_that_of_the_standard() -> None:
    """The example of RFC 9773, appendix A."""
    assert certificate_id(EXAMPLE) == "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"
    assert certificate_id(b"") == ""


@pytest.mark.parametrize("profiles", [None, {"classic": "", "shortlived": ""}])
def test_an_ip_address_is_ordered_as_one_and_by_the_profile_that_has_them(
    played: Played, profiles: dict[str, str] | None
) -> None:
    played.answers["/dir"][2]["meta"] = {} if profiles is None else {"profiles": profiles}
    played.answers["/newOrder"] = played.ordered()
    client = played.client()
    client.order(["2001:db8::1"])
    client.order(["a.test"])
    (_, first), (_, second) = played.said[-2:]
    assert first["identifiers"] == [{"type": "ip", "value": "2001:db8::1"}]
    assert first.get("profile") == (None if profiles is None else "shortlived")
    assert "profile" not in second


def test_the_authority_hears_of_another_contact(played: Played) -> None:
    known = {"status": "valid", "contact": ["mailto:old@a.test"]}
    played.answers["/newAccount"] = (200, {"Location": f"{played.site}/account"}, known)
    played.answers["/account"], played.answers["/newOrder"] = (200, {}, known), played.ordered()
    for contact in ("old@a.test", "new@a.test", None):
        client = played.client(contact=contact)
        client.order(["a.test"])
    told = [said for path, said in played.said if path == "/account"]
    assert told == [{"contact": ["mailto:new@a.test"]}, {"contact": []}]


def test_names_that_the_authority_does_not_find_here_are_named_with_what_helps(
    played: Played,
) -> None:
    played.answers["/newOrder"] = played.ordered("a.test", "b.test", "c.test", status="invalid")
    fault = problem("dns", detail="NXDOMAIN")
    for name, status in (("a.test", "valid"), ("b.test", "invalid"), ("c.test", "pending")):
        identifier, challenge = {"type": "dns", "value": name}, {"type": "http-01"}
        told = {"identifier": identifier, "status": status, "challenges": [challenge]}
        played.answers[f"/{name}"] = (200, {}, told)
        if status == "invalid":
            challenge["error"] = fault  # type: ignore[assignment]  # a part of JSON
    client = played.client()
    refusal, undecided = client.refusal(client.order(["a.test", "b.test", "c.test"]))
    assert (refusal.blamed, undecided) == (["b.test"], ["c.test"])
    assert str(refusal) == (
        "b.test: dns: NXDOMAIN; to fix it: point the name at these nodes in DNS, or remove the name"
        " from `names`"
    )


NAMES = ["a.test", "b.a.test", "c.test", "2001:db8::1"]


@pytest.mark.parametrize(
    ("said", "blamed"),
    [
        ({"detail": 'too many failed authorizations (5) for "a.test" in the last 1h'}, ["a.test"]),
        ({"detail": "CAA record for c.test prevents issuance"}, ["c.test"]),
        ({"detail": 'Cannot issue for "2001:db8::1": reserved'}, ["2001:db8::1"]),
        ({"detail": 'too many certificates for "test."'}, []),
        ({"detail": "see https://a.test/help"}, []),
        ({"detail": "too many new orders, retry after 2030-01-01 10:00:00 UTC"}, []),
        ({"identifier": {"type": "dns", "value": "C.test"}, "detail": "a.test"}, ["c.test"]),
        ({"subproblems": [{"identifier": {"value": n}} for n in NAMES[:2]]}, NAMES[:2]),
        ({}, []),
    ],
)
def test_the_names_at_fault_are_extracted_from_a_ca_refusal(
    said: dict[str, Any], blamed: list[str]
) -> None:
    assert names_blamed_by(said, NAMES) == blamed


def test_a_limit_of_a_domain_is_that_of_the_names_below() -> None:
    said = {"detail": 'too many certificates (50) already issued for "a.test" in the last 168h'}
    assert names_blamed_by(said, NAMES[1:]) == ["b.a.test"]


@pytest.mark.parametrize(
    ("kind", "blamed", "was_reached"),
    [
        ("rejectedIdentifier", [], True),
        ("rateLimited", [], True),
        ("userActionRequired", None, True),
        ("serverInternal", [], False),
    ],
)
def test_a_refusal_without_names_is_classified_by_its_type(
    played: Played,
    kind: str,
    blamed: list[str] | None,
    was_reached: bool,
) -> None:
    played.answers["/newOrder"] = (403, {}, problem(kind))
    client = played.client()
    with pytest.raises(AuthorityError) as refused:
        client.order(["a.test", "b.test"])
    assert (refused.value.blamed, refused.value.was_reached) == (blamed, was_reached)


@pytest.mark.parametrize(
    ("kind", "status", "ends_order"),
    [("malformed", 404, True), ("rateLimited", 429, False), ("serverInternal", 500, False)],
)
def test_an_order_is_given_up_where_the_authority_does_not_know_it(
    played: Played, kind: str, status: int, ends_order: bool
) -> None:
    played.answers["/order"] = (status, {}, problem(kind))
    client = played.client()
    with pytest.raises(AuthorityError) as refused:
        client.look(f"{played.site}/order")
    assert refused.value.ends_order == ends_order


def test_an_authority_that_takes_no_nonce_is_not_asked_for_ever(
    played: Played, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(time, "sleep", pauses.append)
    played.answers["/newOrder"] = (400, {}, problem("badNonce"))
    client = played.client()
    with pytest.raises(AuthorityError, match="badNonce") as refused:
        client.order(["a.test"])
    assert len([path for path, _ in played.said if path == "/newOrder"]) == 2 * NONCE_ATTEMPTS_MAX
    assert (len(pauses), refused.value.was_reached) == (NONCE_ATTEMPTS_MAX - 1, False)


def test_the_authorities_of_the_system_vouch_for_the_directory(
    played: Played, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(AuthorityError, match="CERTIFICATE_VERIFY_FAILED"):
        AuthorityClient(Account(f"{played.site}/dir", new_key()))
    monkeypatch.setenv("SSL_CERT_FILE", str(played.signer.ca))
    AuthorityClient(Account(f"{played.site}/dir", new_key())).close()


def test_a_url_that_is_not_an_acme_directory_is_named_in_the_error(played: Played) -> None:
    played.answers["/dir"] = (200, {}, {})
    with pytest.raises(AuthorityError, match=played.site) as fault:
        played.client()
    assert not fault.value.was_reached


@pytest.mark.parametrize(
    ("field", "seconds"),
    [
        (None, None),
        ("120", 120.0),
        ("0", 0.0),
        ("Wed, 21 Oct 2015 07:28:00 GMT", 10.0),
        ("Wed, 21 Oct 2015 07:00:00 GMT", 0.0),
        ("soon", None),
        ("-5", None),
        ("Wed, 21 Oct 99999 07:28:00 GMT", None),
    ],
)
def test_an_authority_says_how_long_it_wants_to_be_left_alone(
    field: str | None, seconds: float | None
) -> None:
    assert parse_retry_after(field, 1_445_412_470.0) == seconds


def test_a_retry_after_date_without_a_zone_is_in_utc() -> None:
    with time_zone("JST-9"):
        assert parse_retry_after("Wed Oct 21 07:28:00 2015", 1_445_412_470.0) == 10


def test_a_problem_becomes_a_line() -> None:
    problem = {
        "type": "urn:ietf:params:acme:error:compound",
        "detail": "two\nnames",
        "subproblems": [{"type": "urn:ietf:params:acme:error:dns", "detail": "no A record"}],
    }
    assert describe_problem(problem) == "compound: two names; dns: no A record"
    assert describe_problem({}) == "no reason was given"


def test_a_huge_certificate_chain_is_refused(played: Played) -> None:
    played.answers["/chain"] = (200, {}, {"chain": "a" * CHAIN_BYTES_MAX})
    with pytest.raises(AuthorityError, match="too large"):
        played.client().download(SimpleNamespace(certificate=f"{played.site}/chain"))
