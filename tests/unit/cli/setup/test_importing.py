import os
from pathlib import Path

import pytest

from meshlb.cli.setup.importing import NAMED_LISTENERS_MAX
from tests.unit.cli.conftest import Invoke
from tests.unit.migration.importing import imported

OLD = """listen app
  mode http
  bind :80
  capture request header Host len 9
  server s1 10.0.0.1:80
"""

IN_FRONT = (
    "meshlb: is there a proxy in front of %s? Add it to `trusted_proxies`: otherwise applications"
    " see it as the client, and see the scheme `http` even if it terminates TLS"
)


def test_the_new_file_goes_to_stdout_and_the_notes_to_stderr(
    invoke: Invoke, tmp_path: Path
) -> None:
    (tmp_path / "haproxy.cfg").write_text(OLD)
    result = invoke("import", str(tmp_path / "haproxy.cfg"))
    assert result.exit_code == 0
    assert "[pool.app]" in result.stdout
    assert result.stderr.splitlines() == [
        "meshlb: not carried over:",
        f"{tmp_path}/haproxy.cfg:4: capture: the access log has the same fields for every request"
        " (harmless)",
        "meshlb: defaults of the old proxy that differ here:",
        *(f"{default}: {instead}" for default, instead in imported(OLD).defaults.items()),
        IN_FRONT % "app",
    ]


def test_an_existing_output_file_is_overwritten_only_with_force(
    invoke: Invoke, tmp_path: Path
) -> None:
    (tmp_path / "haproxy.cfg").write_text(OLD)
    new = tmp_path / "meshlb.toml"
    arguments = ("import", str(tmp_path / "haproxy.cfg"), "--output", str(new))
    assert invoke(*arguments).exit_code == 0
    assert invoke("check", str(new)).exit_code == 0
    new.write_text("mine")
    refused = invoke(*arguments)
    assert (refused.exit_code, new.read_text()) == (2, "mine")
    assert refused.stderr == f"meshlb: {new} exists; --force overwrites it\n"
    assert invoke(*arguments, "--force").exit_code == 0
    assert "[pool.app]" in new.read_text()


@pytest.mark.parametrize(("before", "after"), [(None, 0o640), (0o644, 0o640), (0o600, 0o600)])
def test_others_cannot_read_the_new_file(
    invoke: Invoke, tmp_path: Path, before: int | None, after: int
) -> None:
    (tmp_path / "haproxy.cfg").write_text(OLD)
    new = tmp_path / "meshlb.toml"
    if before is not None:
        new.touch()
        new.chmod(before)
    umask = os.umask(0o022)
    try:
        invoke("import", str(tmp_path / "haproxy.cfg"), "--force", "--output", str(new))
    finally:
        os.umask(umask)
    assert "[pool.app]" in new.read_text()
    assert new.stat().st_mode & 0o777 == after


USERS = """userlist staff
  user ali insecure-password secret
listen app
  mode http
  bind :80
  http-request auth unless { http_auth(staff) }
  server s1 10.0.0.1:80
"""


def test_a_list_of_users_becomes_a_file_beside_the_new_one(invoke: Invoke, tmp_path: Path) -> None:
    (tmp_path / "haproxy.cfg").write_text(USERS)
    new, users = tmp_path / "meshlb.toml", tmp_path / "staff.users"
    arguments = ("import", str(tmp_path / "haproxy.cfg"), "--output", str(new))
    assert invoke(*arguments).exit_code == 0
    assert invoke("check", str(new)).exit_code == 0
    assert users.stat().st_mode & 0o007 == 0
    new.unlink()
    users.write_text("mine")
    refused = invoke(*arguments)
    assert refused.stderr == f"meshlb: {users} exists; --force overwrites it\n"
    assert not new.exists()
    assert invoke(*arguments, "--force").exit_code == 0
    assert users.read_text().startswith("ali:")


def test_a_failed_write_leaves_no_files_and_the_import_can_be_repeated(
    invoke: Invoke, tmp_path: Path
) -> None:
    (tmp_path / "haproxy.cfg").write_text(USERS)
    new, folder = tmp_path / "there/meshlb.toml", tmp_path / "there"
    arguments = ("import", str(tmp_path / "haproxy.cfg"), "--output", str(new))
    refused = invoke(*arguments)
    missing = f"{folder / 'staff.users'}: No such file or directory; nothing was written"
    assert refused.stderr == f"meshlb: {missing}\n"
    folder.mkdir()
    assert invoke(*arguments).exit_code == 0


def test_unrecognized_input_is_exit_2_and_writes_nothing(invoke: Invoke, tmp_path: Path) -> None:
    (tmp_path / "letter").write_text("Dear Sir or Madam")
    new = tmp_path / "meshlb.toml"
    result = invoke("import", str(tmp_path / "letter"), "--output", str(new))
    assert result.exit_code == 2
    assert "if it is one of these, name its kind with --from" in result.stderr
    assert not new.exists()
    result = invoke("import", str(tmp_path / "letter"), "--from", "nginx")
    assert result.stderr == f"meshlb: {tmp_path}/letter:1: a `;` is missing after `Madam`\n"


def test_files_and_folders_are_read_in_their_order_as_by_haproxy(
    invoke: Invoke, tmp_path: Path
) -> None:
    front = "defaults\n  mode http\nfrontend www\n  bind :80\n  default_backend app\n"
    (tmp_path / "haproxy.cfg").write_text(front)
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/app.cfg").write_text("backend app\n  server s1 10.0.0.1:80\n")
    (tmp_path / "conf.d/notes.txt").write_text("nothing")
    result = invoke("import", str(tmp_path / "haproxy.cfg"), str(tmp_path / "conf.d"))
    assert result.exit_code == 0
    assert "[pool.app]" in result.stdout
    assert "not carried over" not in result.stderr
    assert result.stderr.endswith(f"{IN_FRONT % 'www'}\n")


def test_the_question_about_a_proxy_in_front_names_few_listeners(
    invoke: Invoke, tmp_path: Path
) -> None:
    fronts = "".join(
        f"frontend web{n}\n bind :{8000 + n}\n default_backend app\n"
        for n in range(NAMED_LISTENERS_MAX + 1)
    )
    (tmp_path / "haproxy.cfg").write_text(
        f"defaults\n mode http\n{fronts}backend app\n server a 192.0.2.1:80\n"
    )
    assert (
        f"web{NAMED_LISTENERS_MAX - 1} and others?"
        in invoke("import", str(tmp_path / "haproxy.cfg")).stderr
    )


def test_strict_passes_if_all_notes_are_harmless(invoke: Invoke, tmp_path: Path) -> None:
    (tmp_path / "haproxy.cfg").write_text(OLD)
    assert invoke("import", "--strict", str(tmp_path / "haproxy.cfg")).exit_code == 0
