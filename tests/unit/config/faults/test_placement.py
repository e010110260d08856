"""The advice for misplaced lines, and for the words of other proxies.

`from_memory/` has first attempts by users of HAProxy, nginx and Traefik. A line `#> OPTION: TEXT`
in such a file says that the error or warning about OPTION must contain TEXT.
"""

import re
import tomllib
from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.advice import warnings
from meshlb.config.faults.foreign_words import TRANSLATIONS, Translation, translate
from meshlb.config.faults.lines import option_path_of, with_lines
from meshlb.config.schema import Settings
from meshlb.errors import ConfigError
from tests.unit.config.samples import SECRET, faults_of

ATTEMPTS = sorted(Path(__file__).with_name("from_memory").glob("*.toml"))

LISTENER = '[[listener]]\nname = "web"\nbind = "127.0.0.1:8080"\npool = "app"\n'
ROUTE = LISTENER + '[[listener.routes]]\npool = "app"\n'
POOL = '[pool.shop]\nbackend = [{ name = "s1", address = "127.0.0.1:9001" }]\n'
BACKEND = '[[pool.shop.backend]]\nname = "s1"\naddress = "127.0.0.1:9001"\n'


def messages_of(text: str) -> list[str]:
    """Return the errors of a file, or its warnings if it loads."""
    try:
        return list(warnings(parse(text, directory=Path("/nowhere"))))
    except ConfigError as error:
        return error.faults


@pytest.mark.parametrize("attempt", ATTEMPTS, ids=lambda path: path.stem)
def test_a_file_from_memory_gets_the_advice_that_leads_to_what_was_meant(attempt: Path) -> None:
    text = attempt.read_text("utf-8")
    expected = re.findall(r"(?m)^#> (\S+): (.+)$", text)
    assert expected
    messages = messages_of(text)
    message_by_option = {option_path_of(message): message for message in messages}
    for option, advice in expected:
        assert advice in message_by_option.get(option, ""), messages
    assert [message for message in messages if "expected one of: " in message] == []


@pytest.mark.parametrize("translation", TRANSLATIONS, ids=lambda each: each.words.split()[0])
def test_each_example_fits_the_schema_in_its_table(translation: Translation) -> None:
    backend = {"name": "s1", "address": "127.0.0.1:9001"}
    route: dict[str, object] = {}
    tls = {"cert": "site.pem", "key": "site.key"}
    listener = {"name": "web", "bind": "127.0.0.1:8080", "routes": [route], "tls": tls}
    pool = {"backend": [backend]}
    cluster = {"name": "shop", "bind": "127.0.0.1:7946", "secrets": [SECRET]}
    tables: dict[str, dict] = {
        "cluster": cluster,
        "listener": listener,
        "listener.routes": route,
        "listener.tls": tls,
        "pool": pool,
        "pool.backend": backend,
    }
    tables[translation.table].update(tomllib.loads(translation.example))
    document = {"cluster": cluster, "listener": [listener], "pool": {"app": pool}}
    Settings.model_validate(document, context={"directory": Path("/nowhere")})


@pytest.mark.parametrize("translation", TRANSLATIONS, ids=lambda each: each.words.split()[0])
def test_no_word_is_hidden_by_an_earlier_row(translation: Translation) -> None:
    tables = [pattern.rstrip("*") for pattern in translation.found_in]
    for word in translation.words.split():
        assert translation in [translate(word, found_in=table) for table in tables], word


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        (BACKEND + 'sticky = "yes"', 'write `sticky = [{ by = "cookie" }]` under [pool.shop]'),
        (BACKEND + 'health = { path = "/" }', "move `health` directly under [pool.shop]"),
        (BACKEND + "max_connections = 9", "directly under [pool.shop] or [[listener]]"),
        (LISTENER + 'sticky = [{ by = "header", name = "X" }]', "move `sticky` directly under"),
        (LISTENER + 'cert = "site.pem"', "move `cert` directly under [listener.tls]"),
        (POOL + 'join = ["10.0.0.1:7946"]', "move `join` directly under [cluster]"),
        (POOL + 'balance = "leastconn"', 'write `balance = "least-connections"`'),
        (POOL + "sticky = true", 'write `sticky = [{ by = "cookie" }]` under [pool.shop]'),
        (LISTENER + "tls = true", 'write `tls = { cert = "site.pem", key = "site.key" }`'),
        ('[backend.app]\nbalance = "source"', 'write `sticky = [{ by = "source-ip" }]`'),
        (LISTENER + 'allow = ["10.0.0.0/8"]', "to admit only some networks, use `from`"),
        (LISTENER + 'users_file = "users"', "set it in each route that needs a login"),
        (LISTENER + 'allow = ["a.example:443"]', 'allow: only for `protocol = "forward"`; '),
        (POOL + "connect_timeout = 5000", 'add the unit: "5000ms" for milliseconds'),
        (POOL + "response_timeout = 3000", '"3000ms" for milliseconds as in HAProxy, or "3000s"'),
        (LISTENER + "timeouts.idle = 50000", '"50000ms" for milliseconds'),
        (POOL + "health.interval = 500", '"500ms" for milliseconds'),
        (POOL + 'sticky = [{ by = "cookie", ttl = 3600 }]', 'write ttl = "3600s"'),
        (POOL + 'sticky = [{ by = "cookie", max_age = 86400 }]', 'write max_age = "86400s"'),
        (POOL + 'from = ["10.0.0.0/8"]', "move `from` directly under [[listener]], as"),
        (BACKEND + 'not_from = ["10.0.0.0/8"]', "move `not_from` directly under [[listener]], as"),
        (ROUTE + 'headers.from = ["10.0.0.0/8"]', "directly under [[listener.routes]]"),
        ('[http.middlewares.x.forwardAuth]\naddress = "x"', "forwardAuth: to ask a login service"),
        ("[middlewares.x.basicAuth]\nusers = []", "basicAuth: write `users_file"),
        ('[server]\nauth_request = "/verify"', "server.auth_request: to ask a login service"),
        ('[server]\nauth = { pool = "login" }', "server.auth: to ask a login service"),
        ('[server]\nusers_file = "users"', "server.users_file: write `users_file"),
        ('[server]\nfrom = ["10.0.0.0/8"]', "server.from: move `from` directly under [[listener]]"),
        ('[server]\ncert = "site.pem"', "server.cert: move `cert` directly under [listener.tls]"),
        ('[server]\nclient_ca = "ca.pem"', "move `client_ca` directly under [listener.tls]"),
        (POOL + 'cert = "site.pem"', "for HTTPS to clients, write `tls = { cert"),
        (BACKEND + 'key = "site.key"', "for HTTPS to clients, write `tls = { cert"),
        (ROUTE + 'source = ["10.0.0.0/8"]', "`from` is only a condition, so other clients go to"),
        (LISTENER + '[whitelist]\nsrc = ["::1"]\ndeny = "all"', "to admit only some networks"),
        (
            LISTENER + 'access = [{ from = ["::1"], deny = ["*:*"] }]',
            "to refuse some networks, use `not_from`",
        ),
        (LISTENER + 'access = { deny = ["::1"] }', "to refuse some networks, use `not_from`"),
        ('[admin]\nfrom = ["::1"]', "the port of [admin], use `bind`, `token_file` or a firewall"),
        ('[admin]\nallow = ["::1"]', "to restrict the port of [admin]"),
        ('[admin]\nauth = { users_file = "users" }', "to restrict the port of [admin]"),
        ('[admin.tls]\nallow = ["::1"]', "to restrict the port of [admin]"),
        ('[[admin.tokens]]\nfrom = ["::1"]', "to restrict the port of [admin]"),
        ('[redis.tls]\nfrom = ["::1"]', "to restrict the port of [redis], use `bind`, `from`"),
        ('[cluster]\naccess = ["::1"]', "to restrict the port of [cluster]"),
        ('[dns]\nnot_from = ["::1"]', "to restrict the port of [dns]"),
        (
            '[redis]\nusers_file = "users"',
            "[redis], use `bind`, `from`, `not_from`, `password_file`",
        ),
        (POOL + 'src = ["10.0.0.0/8"]', "to admit only some networks, write `from"),
        (POOL + 'balance = "source"', 'write `sticky = [{ by = "source-ip" }]`'),
        ('[listen.web]\nbalance = "source"', 'balance: write `sticky = [{ by = "source-ip" }]`'),
        ("[node]\nname = 5000", 'write name = "5000", in quotes'),
        (LISTENER + "print = 2", "print: unknown key; expected one of: name, bind"),
        (LISTENER + 'nmae = "web"', 'did you mean "name"?'),
    ],
)
def test_advice_keeps_what_the_line_asked_for(text: str, advice: str) -> None:
    assert any(advice in fault for fault in faults_of(text)), faults_of(text)


@pytest.mark.parametrize("line", ['allow = ["10.0.0.0/8"]', 'deny = ["10.0.0.0/8"]'])
def test_a_refusal_is_to_be_repeated_with_each_key_that_ranks_a_route(line: str) -> None:
    advice = "with the same `host`, `host_regex`, `path`, `exact` and `path_regex`"
    assert any(advice in fault for fault in faults_of(ROUTE + line))


@pytest.mark.parametrize("word", ["from", "not_from", "src", "source", "sourceRange", "acl"])
@pytest.mark.parametrize("rule", ["deny = {}", "blocklist = [{}]", "[server]\ndeny = {}"])
def test_the_networks_in_a_deny_list_get_no_advice_that_admits_them(rule: str, word: str) -> None:
    networks = f'{{ {word} = ["192.0.2.0/24"] }}'
    faults = faults_of(f'{LISTENER}protocol = "tcp"\n{rule.format(networks)}')
    assert [fault for fault in faults if f".{word}: " in fault] == []
    advice = 'to refuse some networks, write `not_from = ["192.0.2.0/24"]` under [[listener]]'
    assert any(advice in fault for fault in faults), faults


def test_the_networks_in_an_allow_list_are_not_made_a_mere_condition() -> None:
    faults = faults_of(LISTENER + 'whitelist = { src = ["10.0.0.0/8"] }')
    (fault,) = (each for each in faults if "whitelist" in each)
    assert "to admit only some networks, write `from" in fault


@pytest.mark.parametrize("word", ["src", "source"])
def test_a_route_that_refuses_some_networks_is_told_to_match_those(word: str) -> None:
    faults = faults_of(f'{LISTENER}[[listener.routes]]\n{word} = ["192.0.2.0/24"]\nrefuse = 403')
    assert any("write `from = [" in fault for fault in faults), faults


def test_switching_a_table_off_gets_no_example_that_switches_it_on() -> None:
    assert "listener[0].tls = false: expected a table, [listener.tls]" in faults_of(
        LISTENER + "tls = false"
    )


def test_a_backends_switch_gets_no_warning_where_it_has_an_effect() -> None:
    start = LISTENER.replace("app", "shop") + '[pool.shop]\nsticky = [{ by = "cookie" }]\n'
    assert messages_of(start + BACKEND + "sticky = true") == []


def test_a_foreign_section_has_its_line_and_shows_no_value() -> None:
    text = LISTENER + '[backend.app]\ncookie = "hunter2"\nservers = ["hunter2"]\n'
    faults = "\n".join(with_lines(faults_of(text), text))
    assert "line 5: backend: unknown key" in faults
    assert "line 6: backend.app.cookie: write" in faults
    assert "hunter2" not in faults


@pytest.mark.parametrize(
    "lines",
    [
        "[acl]\ndeny = NETWORKS",
        "[acl]\nblocklist = { from = NETWORKS }",
        "[acl]\nallow = NETWORKS",
        "[acl]\nnot_from = NETWORKS",
        '[acl]\nsrc = NETWORKS\ndeny = "all"',
        '[[acl]]\naction = "deny"\nsrc = NETWORKS',
        "[acl.deny]\nsourceRange = NETWORKS",
        "[frontend.web.acl]\ndeny = NETWORKS",
        "[[listener.routes]]\nacl = { deny = NETWORKS }",
        "[[listener.routes]]\nacl = NETWORKS\nrefuse = 403",
    ],
)
def test_the_advice_on_an_acl_does_not_guess_whether_it_admits_or_refuses(lines: str) -> None:
    faults = faults_of(LISTENER + lines.replace("NETWORKS", '["192.0.2.0/24"]'))
    (fault,) = (each for each in faults if "acl" in each)
    assert "the networks to refuse as `from`, or the only ones to admit as `not_from`" in fault
