"""Cron and Ansible see only the exit code, so no command may exit with 0 if a part has failed.

Each command is in `READS_ONLY` or in `FAILURES`; `tests/unit/cli/test_commands.py` checks that.
"""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.peers.cli.exit_codes import (
    BEHIND,
    EXCEPTIONS,
    FAILURES,
    RESTORE,
    UNAPPLIED,
    WHOLE,
    InstalledNode,
    Row,
    edited,
    full_disk,
)
from tests.peers.conftest import StartBackends
from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import PYTHON, REPOSITORY


@pytest.fixture
def site(tmp_path: Path, start_backends: StartBackends) -> InstalledNode:
    (top := tmp_path / "site").mkdir()
    return InstalledNode(top, *(f"127.0.0.1:{each.port}" for each in start_backends("plain", 2)))


ON_A_FULL_DISK = [
    Row("restore {top}/other-table --haproxy-table @", 4, "only in memory"),
    Row(RESTORE + " @", 4, "only in memory"),
]


HAPROXY = """
userlist staff
  user a insecure-password b
listen web
  mode http
  bind 127.0.0.1:8080
  http-request auth unless { http_auth(staff) }
  http-request lua.own
  server s1 127.0.0.1:1
"""


def wrong_results(site: InstalledNode, rows: list[Row]) -> Iterator[str]:
    for row in rows:
        with row.fault(site):
            before = row.keeps_files and site.files()
            done = site.run(row.line)
            if before and before != site.files():
                yield f"`{row.line}` has changed files"
        said = " ".join((done.stdout + done.stderr).split())
        if done.returncode != row.code or row.said not in said or "Traceback" in said:
            expected = f"{row.code}, {row.said!r}"
            yield f"`{row.line}`: expected {expected}; got {done.returncode}, {said}"


def test_no_command_exits_with_0_if_a_part_fails(site: InstalledNode) -> None:
    (site.top / "ca.pem").write_text("another one")
    (site.top / "haproxy.cfg").write_text(HAPROXY)
    (site.etc / "long.toml").write_text("#" * 1_000_000 + site.node.config.read_text())
    for name, key in (("table", "alice"), ("other-table", "bob")):
        (site.top / name).write_text(
            "# table: app, type: string, size:9, used:1\n"
            f"0x1: key={key} use=0 exp=0 server_id=1 server_key=s1\n"
        )
    before = [Row("restore {top}/table --haproxy-table @", 0, "1 copied"), Row(WHOLE, 0, "files:")]
    rows = [*before, *FAILURES, Row("reload @", 0, ""), *filter(None, EXCEPTIONS.values())]
    wrong = [*wrong_results(site, rows)]
    with full_disk(site):
        wrong += wrong_results(site, ON_A_FULL_DISK)
    assert not wrong, "\n".join(wrong)


def test_json_says_what_has_changed_and_why_not(site: InstalledNode) -> None:
    def outcome(line: str) -> tuple[int, bool, str | None]:
        done = site.run(f"{line} --json @")
        result = json.loads(done.stdout)
        return done.returncode, result["has_changed"], result.get("error", {}).get("code")

    changed, unchanged = (0, True, None), (0, False, None)
    push = "push {etc}/node.toml"
    for line in (push, "drain s1", "weight s2 3", "split app=1 next=2", "drain --node"):
        assert [outcome(line), outcome(line)] == [changed, unchanged], line
    assert [outcome("block 192.0.2.9"), outcome("unblock 192.0.2.9")] == [changed, changed]
    assert outcome("unblock 192.0.2.9") == (1, False, "not_blocked")
    for line in (
        "block",
        "history",
        "push --back-to 1",
        "rollout --pool next --deploy false --dry-run",
    ):
        assert outcome(line)[1] is False, line
    with UNAPPLIED(site):
        assert outcome(f"{push} --dry-run") == unchanged
        assert [outcome("reload"), outcome("reload")] == [changed, unchanged]
    for new, code in (('"lb-1", workers = 2', "needs_upgrade"), ('"lb-2"', "needs_restart")):
        with edited("node.toml", '"lb-1"', new, site):
            assert outcome("reload") == (2, False, code)
    with BEHIND(site):
        assert outcome("ready s1") == (4, True, "incomplete")


def test_a_dry_run_leaves_no_log_and_no_other_mode(site: InstalledNode) -> None:
    (site.etc / "environment").touch()
    (site.etc / "password").chmod(0o600)
    if os.geteuid() == 0:  # The folder's group says that the node is another user.
        os.chown(site.etc, 0, 54321)
    with edited("node.toml", 'pool = "app"', 'pool = "app"\naccess_log = "../web.log"', site):
        row = Row("push {etc}/node.toml --dry-run @", 0, "nothing was changed", keeps_files=True)
        assert not [*wrong_results(site, [row])]
        assert site.run("reload @").returncode == 0
    assert (site.top / "web.log").exists()


def test_the_playbook_of_the_manual_upgrades_if_needed_and_only_once(site: InstalledNode) -> None:
    require("ansible-playbook")
    (play,) = re.findall(r"(?s)```yaml\n(.*?)```", (REPOSITORY / "docs/reloading.md").read_text())
    play = play.replace("/etc/meshlb", str(site.etc)).replace(
        "group: meshlb", f'group: "{os.getgid()}"'
    )
    paths = re.findall(r"(?<=\s)/\S+", play)
    assert all(Path(each).is_relative_to(site.top) for each in paths), (
        "it would change this machine"
    )
    (site.top / "play.yml").write_text(play.replace(": meshlb ", f": {PYTHON} -m meshlb "))
    (site.top / "hosts").write_text(
        "[balancers]\nlb-1 ansible_connection=local ansible_become=false"
        ' ansible_python_interpreter="{{ ansible_playbook_python }}"\n'
    )
    environment = os.environ | {
        **dict.fromkeys(("HOME", "ANSIBLE_HOME", "ANSIBLE_REMOTE_TMP"), str(site.top)),
        "ANSIBLE_GATHERING": "explicit",
        "LC_ALL": "C.UTF-8",
        "PYTHONPATH": str(REPOSITORY),
        "MESHLB_ADMIN": f"127.0.0.1:{site.admin_port}",
        "MESHLB_TOKEN_FILE": str(site.etc / "token"),
    }
    good = site.node.config.read_text() + 'connect_timeout = "4s"\n'
    bad = good.replace("connect_", "conect_")
    for_upgrade = good.replace('name = "lb-1"', 'name = "lb-1", workers = 2')
    for text, code, changed in (
        (good, 0, 2),
        (for_upgrade, 0, 2),
        (for_upgrade, 0, 0),
        (bad, 2, 0),
    ):
        (site.top / "node.toml").write_text(text)
        argv = [tool("ansible-playbook"), "--inventory=hosts", "play.yml"]
        done = subprocess.run(
            argv, cwd=site.top, env=environment, input="", capture_output=True, text=True
        )
        said = done.stdout + done.stderr
        assert (done.returncode, f"changed={changed} " in said) == (code, True), said
        assert site.node.config.read_text() == (for_upgrade if code else text)
