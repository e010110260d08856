"""Each body has the shape that its receiver documents."""

import json

import pytest

from meshlb.config.schema.webhook import FORMATS
from meshlb.monitoring.messages import webhook_messages
from meshlb.monitoring.messages.formats import BUNDLE_BYTES_MAX, build_body, count_fitting

MENTIONS = ("@everyone", "<!channel>", "<users/all>", "<at>", "<@1>")
FINDING = {"kind": "disk", "severity": "warning"}
SOURCE = webhook_messages.MessageSource("shop", "a")
START = webhook_messages.Message("start", "disk-1", "disk-1-1", "Full\na < b", SOURCE, FINDING)


def test_the_default_body_is_the_released_one() -> None:
    ids = {"event": "start", "id": "disk-1", "message_id": "disk-1-1"}
    rest = {"text": "Full\na &lt; b", "finding": FINDING, "cluster": "shop", "node": "a"}
    assert build_body("meshlb", START) == ids | rest


@pytest.mark.parametrize("name", FORMATS)
def test_no_text_mentions_anybody(name: str) -> None:
    body = json.dumps(build_body(name, START._replace(text=" ".join(MENTIONS))))
    assert "everyone" in body
    assert [each for each in MENTIONS if each in body] == []


def test_chats_get_only_what_they_accept() -> None:
    assert build_body("google_chat", START).keys() == build_body("slack", START).keys() == {"text"}
    discord = build_body("discord", START._replace(text="_" * 3_000))
    assert (discord["content"], discord["allowed_mentions"]) == (r"\_" * 1_000, {"parse": []})
    (attachment,) = build_body("teams", START)["attachments"]
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    assert attachment["content"]["body"][0]["inlines"] == [{"type": "TextRun", "text": "Full"}]


def test_a_page_replaces_the_ticket_of_its_finding() -> None:
    alerts = build_body(
        "alertmanager", START._replace(finding=FINDING | {"severity": "error"}), START
    )
    ends = [(each["labels"]["severity"], "endsAt" in each) for each in alerts]
    assert ends == [("page", False), ("ticket", True)]
    assert ["endsAt" in each for each in build_body("alertmanager", START, START)] == [False]


@pytest.mark.parametrize("name", ["meshlb", "slack", "google_chat"])
def test_names_are_not_read_as_markdown(name: str) -> None:
    plain = "[shop] my_pool: run `meshlb ready _a_`,"
    body = build_body(name, START._replace(text=f"{plain} *.shop __x__ ~y~ [a](b) c`d"))
    assert body["text"] == f"{plain} `*.shop` `__x__` `~y~` `[a](b)` `c'd`"


@pytest.mark.parametrize("name", BUNDLE_BYTES_MAX)
def test_a_bundle_begins_with_its_error_and_is_not_cut(name: str) -> None:
    error = START._replace(text="Dead", finding={"severity": "error"})
    messages = [START, error, *[START._replace(text="_" * 100 + " end")] * 90]
    count = count_fitting(name, messages)
    body = str(build_body(name, webhook_messages.join_messages(messages[:count])))
    assert f"Dead (and {count - 1} more)" in body
    assert 0 < body.count(" end") == count - 2 < 90
