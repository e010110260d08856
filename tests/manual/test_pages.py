"""The generated pages are current, and their examples work."""

import base64
import re
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshlb.cli.commands import main
from meshlb.config import parse
from meshlb.config.reference import tables
from tests.fakes.certificates import Authority
from tests.manual.markdown import BEGIN, END
from tests.manual.options import EXAMPLES
from tests.manual.pages import DOCS, FILES, current_text
from tests.manual.words import words_by_hand


@pytest.mark.parametrize("name", FILES)
def test_a_generated_file_is_current(name: str) -> None:
    is_current = (DOCS / name).read_text("utf-8") == current_text(name)  # A diff would be slow.
    assert is_current, f"docs/{name} is out of date; run `make reference`"


def test_generated_words_are_not_counted() -> None:
    assert words_by_hand(f"one two\n{BEGIN}not these\n{END}three") == 3


def test_each_example_is_for_a_table() -> None:
    assert sorted(EXAMPLES) == sorted(each.title for each in tables() if each.path), (
        "give each table of options one example in tests/manual/examples.txt"
    )


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the files that the examples name."""
    made = tmp_path_factory.mktemp("examples")
    secret = base64.b64encode(bytes(32)).decode()
    assert CliRunner().invoke(main, ["make-ca", "--folder", str(made)]).exit_code == 0
    authority = Authority(tmp_path_factory.mktemp("authority"))
    signed = authority.sign("lb-1")
    for names, content in {
        "secret token redis.password": secret,
        "prometheus.token": "another",
        "webhook.url": "https://chat.example/hook",
        "tsig.key": f'key "acme" {{ algorithm hmac-sha256; secret "{secret}"; }};',
        "site.pem blog.pem member.pem": signed.cert.read_text(),
        "site.key blog.key member.key": signed.key.read_text(),
        "members-ca.pem clients-ca.pem backends-ca.pem": authority.ca.read_text(),
    }.items():
        for name in names.split():
            (made / name).write_text(content)
    return made


def completed(example: str) -> str:
    """Return a whole file: the example, after the examples of the tables that it builds on."""
    first = re.match(r"\[+([\w.]+)", example)[1]
    top = first.partition(".")[0]
    above = EXAMPLES.get(f"[{top}]", "") if "." in first else ""
    if re.match(r"listener\.(access\b|request_limit|parents)", first):
        above = '[[listener]]\nname = "out"\nbind = "10.0.0.1:3128"\nprotocol = "forward"\n'
        above += 'allow = ["*:443"]'
    elif first != "listener":
        above = f"{EXAMPLES['[[listener]]']}\n{above}"
    others = [EXAMPLES[f"[{each}]"] for each in ("node", "cluster") if each != top]
    pools = [
        f'[[pool.{name}.backend]]\nname = "s9"\naddress = "10.0.1.9:9001"'
        for name in {"app", *re.findall(r'pool = "(\w+)"', example)}
    ]
    return "\n".join((*others, above, example, *pools))


@pytest.mark.parametrize("title", EXAMPLES)
def test_an_example_shows_its_table_and_is_accepted(title: str, folder: Path) -> None:
    shown = tomllib.loads(EXAMPLES[title])
    for key in title.strip("[]").replace("NAME", "app").split("."):
        shown = (shown[0] if isinstance(shown, list) else shown)[key]
    parse(completed(EXAMPLES[title]).replace("/var/lib/meshlb", "state"), directory=folder)
