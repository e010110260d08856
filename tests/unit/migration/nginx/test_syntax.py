from pathlib import Path

import pytest

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.source import FILE_BYTES_MAX, SourceLine, UnreadableError
from meshlb.migration.convert import Conversion, convert_text
from meshlb.migration.nginx import syntax as nginx_syntax
from meshlb.migration.nginx.syntax import Files
from meshlb.migration.notes import Notes
from tests.unit.migration.importing import http_answer, imported, served

START = SourceLine("nginx.conf", 1)


def read(text: str, directory: Path = Path("/nonexistent")) -> tuple[Directive, ...]:
    return Files(Notes(), directory).read(text, START)


def test_words_are_those_that_nginx_reads() -> None:
    (directive,) = read(
        r"""log_format  # a comment; {
        "a \"b\" {c}" 'd;e' ${host}:$port a#b \;;"""
    )
    assert directive.words == ('a "b" {c}', "d;e", "$host:$port", "a#b", r"\;")
    assert directive.place.line == 1


def test_an_included_file_is_found_beside_a_copy(tmp_path: Path) -> None:
    (tmp_path / "sites").mkdir()
    (tmp_path / "proxy.conf").write_text("a;")
    (tmp_path / "sites/ssl.conf").write_text("b;")
    text = "include /config/nginx/proxy.conf; include /config/nginx/ssl.conf; include /x/*.conf;"
    assert [each.name for each in read(text, tmp_path / "sites")] == ["a", "b"]


def test_lines_are_counted_through_blocks_and_lua() -> None:
    (server,) = read(
        """
server {
    content_by_lua_block {
        -- }}}
        if x then ngx.say("}") end
    }
    location / { return 404; }
}"""
    )
    (location,) = server.find_all("location")
    assert (server.place.line, location.place.line) == (2, 7)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("http {\n  server {\n  }\n", ":1: the block of `http` is never closed"),
        ("http {\n}\n}", ":3: found a `}` without its `{`"),
        ("http {\n  gzip on\n}", ":3: a `;` is missing after `on`"),
        ("gzip on", ":1: a `;` is missing after `on`"),
        ('\nname "x;\n', ":2: a quote is never closed"),
        ("a {" * 60, ":1: blocks are nested too deeply"),
    ],
)
def test_a_mistake_is_named_with_its_line(text: str, reason: str) -> None:
    with pytest.raises(UnreadableError) as refused:
        read(text)
    assert str(refused.value) == f"nginx.conf{reason}"


def test_included_files_stand_where_they_are_included(tmp_path: Path) -> None:
    (tmp_path / "conf.d").mkdir()
    for name in ("b", "a"):
        (tmp_path / "conf.d" / f"{name}.conf").write_text(f"\nserver_name {name};")
    found = read("first; include conf.d/*.conf; include /etc/nginx/conf.d/a.conf; last;", tmp_path)
    assert [each.text for each in found] == [
        "first",
        "server_name a",
        "server_name b",
        "server_name a",
        "last",
    ]
    assert found[1].place == SourceLine(str(tmp_path / "conf.d" / "a.conf"), 2)


def test_files_that_include_each_other_come_to_an_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "loop.conf").write_text("include loop.conf;")
    with pytest.raises(UnreadableError, match="include each other too deeply"):
        read("include loop.conf;", tmp_path)
    (tmp_path / "twice.conf").write_text("include twice.conf; include twice.conf;")
    monkeypatch.setattr(nginx_syntax, "FILES_MAX", 30)
    with pytest.raises(UnreadableError, match="more than 30 files"):
        read("include twice.conf;", tmp_path)


def test_the_comment_right_above_a_block_is_kept() -> None:
    blocks = read(
        """
########
# Files,
# from here
a { }
# gone;
b { } # beside

# far away

c { }"""
    )
    assert [each.comment for each in blocks] == ["Files, from here", "", ""]


def test_the_comment_of_a_location_stands_above_its_routes() -> None:
    text = """server {
    # Nobody needs these.
    location /old { return 410; }
    location / { proxy_pass http://app; }
    }"""
    found = imported(text)
    assert '# Nobody needs these.\n    { path = "/old*", refuse = 410 }' in found.text


def test_the_limit_on_size_is_for_all_files_together() -> None:
    files = Files(Notes(), Path())
    files.read("a;", START)
    with pytest.raises(UnreadableError, match="all files together"):
        files.read("}".ljust(FILE_BYTES_MAX), START)


def test_a_missing_file_closes_its_server_also_if_another_file_includes_it(tmp_path: Path) -> None:
    (tmp_path / "common.conf").write_text("include sites-available/staff;")
    text = "server { listen 80; include common.conf; location / { proxy_pass http://10.0.0.1; } }"
    found = convert_text(
        text, str(tmp_path / "nginx.conf"), None, directory=tmp_path, secrets=tmp_path
    )
    assert http_answer(served(found), "a.test", "/") == "403"


GUARDED = "server { listen 80; include rules/*.conf; location / { proxy_pass http://10.0.0.1; } }"


def converted(text: str, folder: Path) -> Conversion:
    return convert_text(text, str(folder / "nginx.conf"), None, directory=folder, secrets=folder)


def test_a_broken_link_among_included_files_closes_its_server(tmp_path: Path) -> None:
    (tmp_path / "rules").mkdir()
    (tmp_path / "rules/empty.conf").touch()
    (tmp_path / "rules/masked.conf").symlink_to("/dev/null")
    assert http_answer(served(converted(GUARDED, tmp_path)), "a.test", "/") != "403"
    (tmp_path / "rules/office.conf").symlink_to("/nonexistent/office.conf")
    assert http_answer(served(converted(GUARDED, tmp_path)), "a.test", "/") == "403"


@pytest.mark.parametrize("folder", ["sites-enabled", "modules-enabled"])
def test_a_broken_link_to_a_site_is_a_lost_route(folder: str, tmp_path: Path) -> None:
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "shop").symlink_to("/nonexistent/shop")
    notes = Notes()
    assert Files(notes, tmp_path).read(f"include /etc/nginx/{folder}/*;", START) == ()
    assert ("ROUTE LOST" in "".join(notes.lines())) == (folder == "sites-enabled")


def test_files_are_included_from_a_folder_with_brackets_in_its_name(tmp_path: Path) -> None:
    (tmp_path / "copy [1]/rules").mkdir(parents=True)
    (tmp_path / "copy [1]/rules/office.conf").write_text("deny all;")
    assert [each.text for each in read("include rules/*;", tmp_path / "copy [1]")] == ["deny all"]


def test_a_folder_that_cannot_be_listed_does_not_count_as_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "rules").mkdir()
    monkeypatch.setattr("os.access", lambda *_: False)  # Root may list every folder.
    with pytest.raises(UnreadableError, match="rules: cannot be listed"):
        converted(GUARDED, tmp_path)
