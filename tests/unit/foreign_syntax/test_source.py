import os
import sys
from pathlib import Path

import pytest

from meshlb.foreign_syntax import source
from meshlb.foreign_syntax.source import (
    FILE_BYTES_MAX,
    LINE_SHOWN_MAX,
    STDIN,
    TEXT_SHOWN_MAX,
    SourceKind,
    UnreadableError,
    kind_of,
    printable,
    read_text,
)
from tests.memory import allocating_below, sparse_file

TEXT = "# Bär\nserver {\n}\n"


@pytest.mark.parametrize(
    "saved",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
    ],
    ids=["utf-8", "bom", "crlf", "cr"],
)
def test_utf8_is_read_with_any_line_endings(saved: bytes, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(saved)
    assert read_text(tmp_path / "file") == TEXT


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-32", "cp1252"])
def test_another_encoding_is_refused_with_the_file_and_line(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_text(TEXT, encoding)
    with pytest.raises(UnreadableError, match=f"^{tmp_path}/file, line 1: not valid UTF-8"):
        read_text(tmp_path / "file")


def test_only_files_of_a_sensible_size_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.mkfifo(tmp_path / "pipe")
    for path, reason in (
        (tmp_path / "pipe", "expected a regular file"),
        (tmp_path, "expected a regular file"),
        (tmp_path / "none", "No such file or directory"),
    ):
        with pytest.raises(UnreadableError, match=reason):
            read_text(path)
    (tmp_path / "file").write_text(TEXT)
    monkeypatch.setattr(source, "FILE_BYTES_MAX", 10)
    with pytest.raises(UnreadableError, match="larger than"):
        read_text(tmp_path / "file")


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("# nginx\nfrontend www\n  bind :80\n", SourceKind.HAPROXY),
        ("    defaults\n        mode http\n", SourceKind.HAPROXY),
        ("server { listen 80; }", SourceKind.NGINX),
        ("user nobody;\n", SourceKind.NGINX),
        ("---\nkind: Ingress\n", SourceKind.INGRESS),
        ('{"apiVersion": "v1", "kind": "List"}', SourceKind.INGRESS),
        ('{\n  "kind" : "Ingress"\n}', SourceKind.INGRESS),
        ("hello\n", None),
        ("shop.example {\n    reverse_proxy 10.0.0.1\n}\n", None),
        ("http:\n  routers:\n    shop: { service: shop }\n", None),
        ("", None),
    ],
)
def test_the_content_says_which_proxy_a_file_is_for(text: str, kind: SourceKind | None) -> None:
    assert kind_of(text) is kind


def test_long_texts_are_cut_in_notes_and_errors() -> None:
    assert len(printable("a" * 2 * TEXT_SHOWN_MAX)) == TEXT_SHOWN_MAX
    assert len(str(UnreadableError("a" * 2 * LINE_SHOWN_MAX))) == LINE_SHOWN_MAX


@pytest.mark.parametrize("is_piped", [False, True])
def test_a_huge_source_is_refused_without_being_read_whole(tmp_path, monkeypatch, is_piped) -> None:
    path = sparse_file(tmp_path / "huge", 3 * FILE_BYTES_MAX)
    with path.open() as piped, allocating_below(2 * FILE_BYTES_MAX):
        monkeypatch.setattr(sys, "stdin", piped)
        with pytest.raises(UnreadableError, match="larger than"):
            read_text(STDIN if is_piped else path)
