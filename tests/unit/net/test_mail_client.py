"""Mails reach a real SMTP server, and only on the terms of the settings."""

from pathlib import Path

import pytest

from meshlb.config.schema.webhook import RECEIVER_URL, WebhookSettings
from meshlb.core.monitoring.webhook_outbox import PostFailure
from meshlb.net import mail_client
from meshlb.net.webhook_client import post
from tests.fakes.certificates import Authority
from tests.fakes.mail_relay import relaying

TEXT = "Größe =?utf-8?q?=0ABcc:_x@example.test?=\n.\nmore"


def send(url: str, **options: object) -> PostFailure | None:
    return post(WebhookSettings.model_validate({"url": url, **options}), {}, TEXT)


def test_a_plain_relay_gets_the_text_also_if_it_refuses_one_recipient() -> None:
    with relaying() as (url, mails):
        assert send(url) is None
        assert send(f"{url},nobody@example.test").is_partial
        assert "all recipients" in send(url.replace("a+b", "nobody")).reason
        assert "no STARTTLS" in send(url.replace("smtp", "smtp+starttls")).reason
        assert "`format`" in send(url, format="alertmanager").reason
    mail, _ = mails
    assert (mail["To"], mail["Bcc"], mail["Subject"][:5]) == ("a+b@example.test", None, "Größe")
    assert mail.get_content().splitlines() == TEXT.splitlines()


@pytest.mark.parametrize("scheme", ["smtps", "smtp+starttls"])
def test_a_login_goes_only_to_a_verified_relay(scheme: str, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    ca = str(authority.ca)
    with relaying(scheme, authority.sign("localhost")) as (url, mails):
        assert "certificate verify failed" in send(url).reason
        assert "mismatch" in send(url.replace("localhost", "127.0.0.1"), ca_file=ca).reason
        wrong = send(url.replace("s3cret", "wrong"), ca_file=ca)
        assert wrong == PostFailure("the relay refuses the login with code 535")
        assert send(url, ca_file=ca) is None
    assert len(mails) == 1


@pytest.mark.parametrize(
    "url",
    [
        "smtp://user:password@localhost?from=a@b&to=c@d",
        "smtps://user:password@localhost",
        "smtp://localhost?from=a@b&to=c@d%0ABcc:e@f",
        "smtp://localhost?from=a@b&to=|program@d",
    ],
)
def test_a_plain_login_and_anything_but_addresses_are_refused(url: str) -> None:
    with pytest.raises(ValueError, match="does not match"):
        RECEIVER_URL.read(url, Path())


def test_a_relay_may_take_longer_to_confirm_than_to_accept_the_connection() -> None:
    with relaying() as (url, _):
        url = url.replace("a+b", "slow")
        assert mail_client.send(url, TEXT, (), proxy=None, tls=None, timeout_s=1) == {}


@pytest.mark.parametrize("scheme", ["smtps", "smtp+starttls"])
def test_a_password_may_have_letters_beyond_ascii(scheme: str, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    ca = str(authority.ca)
    with relaying(scheme, authority.sign("localhost")) as (url, _):
        assert send(url.replace("s3cret", "Gr%C3%B6%C3%9Fe"), ca_file=ca) is None
        wrong = send(url.replace("s3cret", "%C3%B6"), ca_file=ca)
        assert wrong == PostFailure("the relay refuses the login with code 535")


def test_other_line_separators_become_spaces_in_the_subject() -> None:
    with relaying() as (url, mails):
        mail_client.send(url, "a\rb\u2028c\nd", (), proxy=None, tls=None, timeout_s=5)
    assert mails[0]["Subject"] == "a b c"
