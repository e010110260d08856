"""The requests to a webhook, and the files that keep its notices and the events."""

import tomllib
from pathlib import Path

import pytest

from meshlb.config.changes import differences
from meshlb.config.drafts import DraftPath, NewFile, drafts
from meshlb.config.loader import load, parse
from meshlb.config.redaction import redact_settings
from meshlb.config.schema.webhook import WebhookSettings
from meshlb.config.table_digests import table_digests
from meshlb.monitoring.history_files import HistoryFile
from meshlb.net.webhook_client import is_mail, ping, post
from tests.fakes.certificates import Authority
from tests.fakes.data_dir import DAMAGES
from tests.fakes.time_zone import time_zone
from tests.fakes.webhook_receiver import receiving
from tests.unit.config.samples import MINIMAL, faults_of


def test_a_proxy_gets_its_login_and_only_a_file_with_a_scheme_is_sent(tmp_path: Path) -> None:
    file = tmp_path / "token"
    with receiving() as (url, posts):
        settings = WebhookSettings.model_construct(
            url=f"{url}/s3cret", proxy=url.replace("//", "//u:p@"), authorization_file=file
        )
        file.write_text("another-secret")
        assert "expected one line" in str(post(settings, {"text": "x"}))
        file.write_text("Bearer abc\n")
        assert post(settings, {"text": "x"}) is None
    ((target, headers, _),) = posts
    assert (target, headers["Proxy-Authorization"]) == (settings.url, "Basic dTpw")
    assert headers["Authorization"] == "Bearer abc"


def test_a_damaged_or_unwritable_history_is_empty(tmp_path: Path) -> None:
    file = HistoryFile(path := tmp_path / "events")
    for damage in DAMAGES.values():
        file.write([[1]])
        assert file.load() == [[1]]
        path.write_bytes(damage(path.read_bytes()))
        assert file.load() == []
    assert HistoryFile(path / "below").write([[1]]) == 0


def test_the_monitor_of_the_heartbeat_does_not_get_the_receivers_token(tmp_path: Path) -> None:
    (file := tmp_path / "token").write_text("Bearer abc")
    with receiving() as (url, posts):
        settings = WebhookSettings.model_construct(
            url=url, heartbeat_url=f"{url}/ping", authorization_file=file
        )
        assert ping(settings) is None
    assert [(it.target, it.headers.get("Authorization")) for it in posts] == [("/ping", None)]


@pytest.mark.parametrize(
    "line",
    [
        'heartbeat_url = "https://localhost/ping/s3cret"\nurl_file = "file"',
        'url = "smtps://me:s3cret@localhost?from=a@b&to=c@d"',
    ],
)
def test_a_secret_url_is_neither_shown_nor_compared(line: str, tmp_path: Path) -> None:
    text = f"{MINIMAL}\n[webhook]\n{line}\n"
    other = text.replace("s3cret", "another")
    new, *earlier = (parse(each, directory=tmp_path) for each in (text, other, MINIMAL))
    shown = [differences(old, new) for old in earlier]
    shown.append(redact_settings(tomllib.loads(text), tmp_path))
    for typo in (("://", ":/"), ("url", "urll"), ('"', ""), (" = ", " "), ("url", "url.x")):
        shown.append(faults_of(text.replace(line, line.replace(*typo)), tmp_path))
    for option in ("heartbeat", "format"):
        shown.append(faults_of(text.replace(line, f"{option} ={line.partition('=')[2]}"), tmp_path))
    assert [each for each in shown if "s3cret" in str(each)] == []
    assert table_digests(text.encode(), {}) == table_digests(other.encode(), {})


@pytest.mark.parametrize(
    ("after", "pause_s"), [("20", 20), ("Mon, 01 Jan 2001 00:01:00 GMT", 60), ("-1", 0), ("x", 0)]
)
def test_a_receiver_can_ask_for_a_pause(after: str, pause_s: int) -> None:
    fields = ("Retry-After", after), ("Date", "Mon, 01 Jan 2001 00:00:00 GMT")
    with receiving(429, fields=fields) as (url, _):
        assert post(WebhookSettings.model_construct(url=url), {}).pause_s == pause_s


def test_a_retry_after_date_without_a_zone_is_in_utc() -> None:
    fields = ("Retry-After", "Mon Jan  1 00:01:00 2001"), ("Date", "Mon, 01 Jan 2001 00:00:00 GMT")
    with time_zone("JST-9"), receiving(429, fields=fields) as (url, _):
        assert post(WebhookSettings.model_construct(url=url), {}).pause_s == 60


def test_the_milliseconds_of_discord_are_not_taken_for_seconds() -> None:
    fields = ("Retry-After", "1800"), ("X-RateLimit-Reset-After", "2")
    with receiving(429, fields=fields) as (url, _):
        assert post(WebhookSettings.model_construct(url=url), {}).pause_s == 2


def test_an_https_proxy_is_verified(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    with receiving(host="localhost", tls=authority.sign("localhost")) as (url, _):
        settings = WebhookSettings.model_construct(url=url.replace("https", "http"), proxy=url)
        assert "certificate verify failed" in post(settings, {}).reason
        assert post(settings.model_copy(update={"ca_file": authority.ca}), {}) is None


def test_a_webhook_that_came_with_a_push_reads_no_draft_of_a_later_one(tmp_path: Path) -> None:
    url_file = tmp_path / "url"
    url_file.write_text("http://127.0.0.1:1/")
    config = tmp_path / "node.toml"
    content = f'{MINIMAL}\n[webhook]\nurl_file = "url"\n'
    settings = load(DraftPath(config), content.encode()).webhook
    with drafts(config, {url_file: NewFile(b"smtp://127.0.0.1:1/?from=a@a.test&to=b@a.test")}):
        assert not is_mail(settings)
    url_file.write_text("smtp://127.0.0.1:1/?from=a@a.test&to=b@a.test")
    assert is_mail(settings)
