"""Files of routes and pools that the main file includes."""

import os
import tomllib
from pathlib import Path

import pytest

from meshlb.admin.commands.invitations import collect_node_files
from meshlb.config import advice, load
from meshlb.config.drafts import DraftPath, Drafts, NewFile, SetAside, drafts
from meshlb.config.file import ConfigFile
from meshlb.config.includes import INCLUDED_FILES_MAX
from meshlb.errors import ConfigError
from tests.unit.config.samples import MAIN_FILE, MINIMAL, team_file, write_files
from tests.unit.config.validator import VALIDATOR

WITH_OWN = f'node.own_file = "own.toml"\n{MAIN_FILE}'


def faults_of(config: Path) -> str:
    with pytest.raises(ConfigError) as caught:
        load(config)
    return str(caught.value).replace(f"{config.parent}/", "")


def test_routes_are_added_by_pattern_and_name_and_leftovers_are_ignored(tmp_path: Path) -> None:
    main = MAIN_FILE.replace('["', '["./conf.d/c.toml", "teams/*/web.toml", "', 1)
    folder = tmp_path / "[odd]*"
    config = write_files(
        folder, main, b=team_file("b"), a=team_file("a"), c=team_file("c"), empty=""
    )
    for name in (".#a.toml", "._a.toml", "a.toml~", "a.toml.dpkg-old", "a.toml.before-push-1"):
        (folder / "conf.d" / name).write_text("broken")
    (folder / "teams/d").mkdir(parents=True)
    (folder / "teams/README").touch()
    (folder / "teams/d/web.toml").write_bytes(
        team_file("d").replace("\n", "\r\n").encode("utf-8-sig")
    )
    assert [each.pool for each in load(config).listeners[0].routes] == [*"cdab"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (team_file("b").replace("path", "pth"), "line 4: listener[0].routes[0].pth: unknown key"),
        (team_file("b", 0), "line 7: pool.b.backend[0].address"),
        (team_file("a"), "line 6: pool.a: conf.d/a.toml already has a pool"),
        (team_file("app"), "line 6: pool.app: the main file already has a pool"),
        (
            team_file("b").replace("/b", "/a"),
            "line 3: listener[0].routes[0]: is never used, because listener[0].routes[0] of"
            " conf.d/a.toml matches",
        ),
        (team_file("b").replace("web", "www"), "line 2: listener[0].name: expected a listener"),
        ('[[listener]]\nname = "web"\ntls = {}', "line 3: listener[0].tls: an included file may"),
        ("\n[admin]", "line 2: admin: an included file may only"),
        ('include = ["a.toml"]', "line 1: include: an included file may only"),
        (
            '[[listener.routes]]\npath = "/"',
            "line 1: listener: expected [[listener]] with a `name`",
        ),
        ('[pool."b.c"]', 'line 1: pool."b.c": has no backend'),
        ("pool = 1", "line 1: pool: expected tables"),
        ("\n[pool.b\n", "line 2"),
    ],
)
def test_an_error_names_its_file_and_line(tmp_path: Path, text: str, expected: str) -> None:
    assert faults_of(write_files(tmp_path, a=team_file("a"), b=text)).startswith(
        f"conf.d/b.toml, {expected}"
    )


@pytest.mark.parametrize(
    ("main", "expected"),
    [
        *(
            (MAIN_FILE.replace("conf.d/*.toml", each), "line 1: include[0]")
            for each in ("*.toml", "conf.d/../*.toml", "conf.d/*", "conf.d", "a/**/b.toml")
        ),
        (MAIN_FILE.replace("*", "gone"), "include: conf.d/gone.toml: No such file"),
        (MAIN_FILE.replace("conf.d/*", "node"), "must not match node.toml"),
        (WITH_OWN.replace("own.toml", "conf.d/own.toml"), "must not match conf.d/own.toml"),
        (f'include = "a.toml"{MINIMAL}', 'write include = ["a.toml"]'),
        (f'{MINIMAL}include = ["a.toml"]', "move `include` to the top"),
    ],
)
def test_a_wrong_include_is_explained(tmp_path: Path, main: str, expected: str) -> None:
    assert expected in faults_of(write_files(tmp_path, main))


def test_a_match_that_cannot_be_read_is_never_skipped(tmp_path: Path) -> None:
    config = write_files(tmp_path)
    os.mkfifo(tmp_path / "conf.d/a.toml")
    (tmp_path / "conf.d/b.toml").symlink_to("gone")
    assert faults_of(config).splitlines() == [
        "include: conf.d/a.toml: expected a regular file",
        "include: conf.d/b.toml: No such file or directory",
    ]
    (tmp_path / "loop").symlink_to("loop")
    assert "loop: Too many levels" in faults_of(
        write_files(tmp_path, MAIN_FILE.replace("conf.d", "loop"))
    )


def test_the_number_of_files_is_limited(tmp_path: Path) -> None:
    load(write_files(tmp_path, **{str(number): "" for number in range(INCLUDED_FILES_MAX)}))
    assert "more than 1,000 files" in faults_of(write_files(tmp_path, more=""))


def test_the_own_file_overrides_included_pools_but_drops_no_routes(tmp_path: Path) -> None:
    config, own = write_files(tmp_path, WITH_OWN, a=team_file("a")), tmp_path / "own.toml"
    own.write_text('pool.a.backend = [{ name = "a1", weight = 7 }]')
    assert load(config).pools["a"].backends[0].weight == 7
    for text, expected in (
        ("pool.a.balance = 1", "own.toml, line 1: pool.a.balance"),
        ('listener = [{ name = "web", routes = [] }]', "replace the routes of conf.d/a.toml"),
        ("include = []", "own.toml: sets `include`"),
    ):
        own.write_text(text)
        assert expected in faults_of(config)


def test_warnings_name_their_file_and_patterns_without_files(tmp_path: Path) -> None:
    assert 'include: "conf.d/*.toml" matches no file' in advice.warnings(
        load(write_files(tmp_path))
    )
    warnings = "\n".join(advice.warnings(load(write_files(tmp_path, a=team_file("a", 8080), b=""))))
    assert f"{tmp_path}/conf.d/a.toml, pool.a" in warnings
    assert "include: conf.d/b.toml has no routes or pools" in warnings
    assert "no file" not in warnings


def test_editors_accept_an_included_file() -> None:
    assert VALIDATOR.is_valid(tomllib.loads(MAIN_FILE))
    assert VALIDATOR.is_valid(tomllib.loads(team_file("a")))
    assert not VALIDATOR.is_valid(tomllib.loads(team_file("a").replace('name = "web"', "")))


def test_an_invitation_has_included_files_and_those_that_they_name(tmp_path: Path) -> None:
    config = write_files(
        tmp_path, a=team_file("a").replace("path", 'users_file = "conf.d/users"\npath')
    )
    (tmp_path / "conf.d/users").write_text("nobody:!")
    sent, new = collect_node_files(config, "10.0.0.1").content, tmp_path / "new"
    new.mkdir()
    owner = os.geteuid(), os.getegid()
    files = {new / name: NewFile(content, mode, owner) for name, (mode, content) in sent.items()}
    with drafts(new / "node.toml", files):
        assert "a" in load(DraftPath(new / "node.toml")).pools
        assert (new / "conf.d").stat().st_mode & 0o777 == 0o770


def test_the_main_file_follows_included_files_after_a_power_cut(tmp_path: Path) -> None:
    file = ConfigFile(write_files(tmp_path, MAIN_FILE.replace('"app"', '"a"'), a=team_file("a")))
    renamed = {tmp_path / "conf.d/a.toml": NewFile(team_file("b").encode())}
    with drafts(
        file.path, renamed | file.recovery_copy_for(MAIN_FILE.replace('"app"', '"b"').encode())
    ) as made:
        made.commit()
    assert "no such pool" in faults_of(file.path)
    file.recover()
    assert file.load().listeners[0].pool == "b"
    assert sorted(os.listdir(tmp_path)) == ["conf.d", "node.toml"]


def test_a_file_that_is_still_needed_cannot_be_set_aside(tmp_path: Path) -> None:
    needed = tmp_path / "conf.d/a.toml"
    config = write_files(tmp_path, MAIN_FILE.replace('"]', f'", "{needed}"]', 1), a=team_file("a"))
    Drafts(config, {needed: SetAside(tmp_path / "copy")}).write()
    assert "conf.d/a.toml" in faults_of(DraftPath(config))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_completes_no_push_of_another_user(tmp_path: Path) -> None:
    file = ConfigFile(write_files(tmp_path, MINIMAL))
    (note,) = file.recovery_copy_for(MAIN_FILE.encode())
    note.write_text(MAIN_FILE)
    os.chown(note, 12345, 12345)
    file.recover()
    assert file.path.read_text() == MINIMAL
