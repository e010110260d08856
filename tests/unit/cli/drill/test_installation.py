"""Drill files, and the options of traffic: a mistake is found before anything is sent."""

import os
import re
from pathlib import Path

import pytest

from meshlb.cli.drill.command import drill
from meshlb.cli.drill.drill_file import read
from meshlb.cli.drill.options import DATAGRAM_BYTES_MAX
from meshlb.cli.drill.preparation import check_commands
from meshlb.cli.drill.sessions import NO_PIN
from meshlb.cli.drill.traffic_flags import FILE_BYTES_MAX, SESSIONS_MAX
from meshlb.cli.options import read_token
from meshlb.cli.own_node import ENVIRONMENT_FILE_META_KEY
from meshlb.testbed.judgement import Outages, ReportedPin, SessionRecord
from tests.unit.cli.conftest import Invoke, one_line
from tests.unit.cli.drill.conftest import Door

COMMON = "sessions = 3\nrate = 30\ntimeout = 60\nmax_gap = 600\nhold = 1\n"
FAULT = '[[fault]]\nname = "f"\n'


def written(folder: Path, door: Door, more: str) -> str:
    url = door.url.replace("://", "://ann:hunter2@")
    text = f'{COMMON}url = "{url}"\n[[traffic]]\nname = "shop"\npool = "app"\n{more}'
    (folder / "drill.toml").write_text(text)
    return str(folder / "drill.toml")


@pytest.mark.parametrize(
    ("more", "error"),
    [
        ("expekt = 'a'", "traffic 'shop': unknown key `expekt`; did you mean `expect`?"),
        ("sessions = true", "sessions: expected a whole number"),
        ("rate = nan", "not nan"),
        ("url = []", "expected a string, or a list of them"),
        ("hold = 3", "move it into a [[fault]]"),
        ("send = '@missing'", "missing: No such file"),
        ("send = '@/dev/zero'", f"more than {FILE_BYTES_MAX:,} bytes"),
        ("expect = ''", "it is empty"),
        ("backend_pattern = '('", "expected a regular expression"),
        ('field = "A: b\\nC: d"', "on one line"),
        ("source = 'here'", "expected an address or a network"),
        ("keep_open = true", "--keep-open does not apply to HTTP requests"),
        ("connect = 'control.example'", "expected HOST:PORT"),
        ("url = 'tcp://127.0.0.1'", "expected SCHEME://HOST:PORT"),
        ("url = 'udp://127.0.0.1:1'", f"UDP needs --send, with at most {DATAGRAM_BYTES_MAX:,}"),
        ("url = 'redis://127.0.0.1:1'", "have no pool"),
        ("url = ['tcp://127.0.0.1:1', '127.0.0.1:1']", "must have the same protocol"),
        ("[[traffic]]\nname = 'shop'", "number 2 needs a `name`"),
        ("[fault]", "expected tables that begin with [[fault]]"),
        (FAULT, "expected exactly one of"),
        (f"{FAULT}drain = 'app/s1'\nrepair = 'true'", "--repair undoes a fault"),
        (
            f"{FAULT}drain = 'app/s1'\n[[fault]]\nname = 'g'\ndrain = 's9'",
            "no pool has a backend s9",
        ),
        ("=", "line 10"),
    ],
)
def test_a_mistake_in_a_file_is_exit_2_before_any_request(
    ask: Invoke, door: Door, tmp_path: Path, more: str, error: str
) -> None:
    result = ask("drill", "file", written(tmp_path, door, more))
    assert error in one_line(result)
    assert (result.exit_code, door.requests) == (2, 0)


def test_a_file_has_one_verdict_which_says_what_was_not_tested(
    ask: Invoke, door: Door, tmp_path: Path
) -> None:
    more = f"[[traffic]]\nname = 'api'\nno_sticky = true\n{FAULT}drain = 'app/s2'"
    result = ask("drill", "file", written(tmp_path, door, more))
    assert result.exit_code == 0, result.output
    assert "passed  f, api: stickiness was not tested" in result.stdout
    assert "warning: no traffic tests pool " in result.stdout
    assert result.stdout.endswith("PASSED: 2 of 2 drills passed\n")


def test_no_fault_follows_a_repair_that_has_failed_and_the_report_has_no_secret(
    ask: Invoke, door: Door, tmp_path: Path
) -> None:
    first, second, page = tmp_path / "first", tmp_path / "second", tmp_path / "drill.html"
    statuses = iter([500])
    door.on_request = lambda _: setattr(
        door, "status", next(statuses, 200) if first.exists() else 200
    )
    more = f"{FAULT}command = 'touch {first}'\nrepair = 'false'\n"
    more += f"[[fault]]\nname = 'g'\ncommand = 'touch {second}'"
    result = ask("drill", "file", written(tmp_path, door, more), f"--report={page}")
    assert (result.exit_code, first.exists(), second.exists()) == (1, True, False)
    assert "FAILED  g, shop: the fault was not caused, because an earlier step" in result.stdout
    assert "hunter2" not in page.read_text()


def test_the_command_line_replaces_a_common_key_and_bytes_may_be_escaped(
    door: Door, tmp_path: Path
) -> None:
    path = written(tmp_path, door, "source = '127.0.0.0/8'\n" + r"send = '\x00\xffé\r\n\\n\d'")
    file = read(Path(path), drill.make_context("drill", ["--rate=1"]))
    assert {"rate", "sessions"} & file.common.keys() == {"sessions"}
    assert file.traffic[0]["send"] == b"\x00\xff\xc3\xa9\r\n\\n\\d"
    assert len(file.traffic[0]["sources"]) == SESSIONS_MAX


def test_the_file_of_the_manual_is_good(tmp_path: Path) -> None:
    page = (Path(__file__).parents[4] / "docs/drills.md").read_text()
    (tmp_path / "drill.toml").write_text(re.findall(r"```toml\n(.*?)```", page, re.DOTALL)[0])
    (tmp_path / "admin.token").write_text("x")
    file = read(tmp_path / "drill.toml", drill.make_context("drill", []))
    assert len(file.faults) == 2
    for fault in file.faults:
        check_commands({"scenario": "watch", "fault": "", "repair": "", **fault})


def test_a_session_without_a_pin_must_keep_the_backend_that_answered_it_first() -> None:
    record = SessionRecord()
    record.record_pins([NO_PIN], 0)
    for name in ("a", "b"):
        record.record_good_response(0, 0, [NO_PIN], answered_by=name)
    assert Outages().describe_violation(record.changes[0]) == "answered by b, and before that by a"


def test_a_move_to_another_pool_of_a_split_needs_a_cause_whatever_its_epoch() -> None:
    record, outages = SessionRecord(), Outages()
    pins = ReportedPin("old/s1", 3, pool="old"), ReportedPin("new/s1", 0, pool="new")
    (change,) = record.record_pins(pins, 0)
    assert (
        outages.describe_violation(change)
        == "moved from old/s1 to new/s1, though old/s1 was in service"
    )
    outages.add("old/s1", "down", 0)
    assert outages.describe_violation(change) == ""


@pytest.mark.parametrize("writable", [".", "drill.toml"])
def test_the_commands_of_a_file_that_others_can_change_do_not_run(
    ask: Invoke, door: Door, tmp_path: Path, writable: str
) -> None:
    path = written(tmp_path, door, f"{FAULT}command = 'touch {tmp_path}/ran'")
    (tmp_path / writable).chmod(0o777)
    result = ask("drill", "file", path)
    assert not (tmp_path / "ran").exists()
    assert "every user can change" in one_line(result)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a link of another user")
@pytest.mark.parametrize("flag", ["--report=", "--send=@", "--password-file="])
def test_a_link_of_another_user_does_not_lead_to_a_private_file(
    ask: Invoke, door: Door, tmp_path: Path, flag: str
) -> None:
    private, link = tmp_path / "private", tmp_path / "link"
    private.touch(mode=0o600)
    private.write_text("secret")
    link.symlink_to(private)
    os.lchown(link, 65534, 65534)
    result = ask("drill", "file", written(tmp_path, door, ""), "--seconds=1", f"{flag}{link}")
    assert (private.read_text(), door.requests) == ("secret", 0)
    assert "refusing to" in one_line(result)


def test_a_token_file_is_read_on_a_machine_without_a_node(door: Door, tmp_path: Path) -> None:
    path = Path(written(tmp_path, door, ""))
    path.write_text(f"token_file = 'token'\n{path.read_text()}")
    (tmp_path / "token").write_text("abc")
    with drill.make_context("drill", []) as ctx:
        ctx.meta[ENVIRONMENT_FILE_META_KEY] = tmp_path / "missing/environment"
        assert read_token(read(path, ctx).common["token_file"]) == "abc"


def test_the_text_that_a_timer_logs_has_no_password(
    ask: Invoke, door: Door, tmp_path: Path
) -> None:
    door.status = 500
    result = ask("drill", "file", written(tmp_path, door, ""))
    assert "status 500" in result.stdout
    assert "hunter2" not in result.output


@pytest.mark.parametrize(
    "flag",
    ["--no-sticky", "--method=PUT", "--send=a", "--fault=true", "--seconds=5", "--url=http://a"],
)
def test_the_scenario_machine_refuses_options_that_it_would_not_use(ask: Invoke, flag: str) -> None:
    refusal = one_line(ask("drill", "machine", "node.toml", flag))
    assert flag.partition("=")[0] in refusal.partition("leave out")[2]


def test_udp_does_not_test_the_tcp_listener_at_the_same_port(
    ask: Invoke, door: Door, tmp_path: Path
) -> None:
    path = written(tmp_path, door, "url = 'udp://127.0.0.1:8080'\nprobe = 'false'")
    assert "listener web" in ask("drill", "file", path).stdout
