"""Migrates the configuration files in stored pushes and backups, which an operator cannot edit.

Releases up to 0.10.0 accepted the options that `required_lines` now refuses. All but `[pubsub]` had
no effect, so a migrated file means the same. Its other lines stay as they are.

Those releases also read UTF-16, and certificates and keys in base64 or as a JSON string.
"""

__lazy_modules__ = ["tomlkit"]

import base64
import codecs
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import tomlkit

from meshlb.config import paths
from meshlb.config.includes import matching_names, parse_or_empty
from meshlb.config.required_lines import misplaced_options
from meshlb.config.values.include_patterns import patterns_in
from meshlb.text.saved_files import text_of

_CERTIFICATE_OPTIONS: Final = ("ca", "ca_file", "cert", "client_ca", "issuer_file", "key")
"""The options that name a file of certificates or keys. Other `*_file` options name a text file."""


def migrated_files(contents: Mapping[str, bytes], *, main: str) -> dict[str, bytes]:
    """Return the files of one configuration, by name, in a form that this release reads."""
    contents = _in_plain_encodings(contents, main)
    documents = {name: parse_or_empty(content) for name, content in contents.items()}
    # Another file may add options to a listener of the main file, or override its protocol.
    protocols = {
        str(listener.get("name")): listener["protocol"]
        for name in sorted(documents, key=lambda name: name != main)
        for _, listener in _listeners(documents[name])
        if "protocol" in listener
    }
    return {name: _migrated(contents[name], documents[name], protocols) for name in contents}


def _in_plain_encodings(contents: Mapping[str, bytes], main: str) -> dict[str, bytes]:
    """Convert the files that a node parses. It sends others as they are, such as error pages."""
    converted = dict(contents)
    documents = []

    def add_document(name: str) -> None:
        converted[name] = _in_utf8(converted[name])
        documents.append(parse_or_empty(converted[name]))

    if main not in contents:
        return converted
    add_document(main)
    for name in matching_names(contents, patterns_in(documents[0])):
        add_document(name)
    for _, own_file in paths.find(documents[0], "node.own_file"):
        for name in _stored_names(contents, str(own_file)):
            add_document(name)

    for option, value in _text_options(documents):
        for name in _stored_names(contents, value):
            if option in _CERTIFICATE_OPTIONS:
                converted[name] = _unwrapped_certificates(converted[name])
            elif option.endswith("_file"):
                converted[name] = _in_utf8(converted[name])
    return converted


def _text_options(value: object, option: str = "") -> Iterator[tuple[str, str]]:
    """Yield each string in a TOML value, at any depth, with the name of its option."""
    if isinstance(value, str):
        yield option, value
    elif isinstance(value, list):
        for item in value:
            yield from _text_options(item, option)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _text_options(item, key)


def _stored_names(contents: Mapping[str, bytes], path: str) -> list[str]:
    """Return the names under which the file that an option calls `path` may be stored."""
    plain = os.path.normpath(path)
    if not os.path.isabs(plain):
        return [name for name in {path, plain} if name and name in contents]
    # A backup has the names within the configuration's folder, but does not record that folder.
    return [name for name in contents if name == path or plain.endswith(f"/{name}")]


def _in_utf8(content: bytes) -> bytes:
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        with suppress(UnicodeError):
            return content.decode("utf-16").encode()
    return content


def _unwrapped_certificates(content: bytes) -> bytes:
    """Return PEM without UTF-16 or JSON's escapes, or the bytes that `content` has in base64."""
    text = content.replace(b"\0", b"").decode("ascii", errors="ignore")
    is_json_string = len(text.strip().splitlines()) == 1 and "\\n" in text
    if is_json_string:
        text = text.replace("\\r", "").replace("\\n", "\n")
    if "-----BEGIN" in text:
        return text.encode() if is_json_string or b"\0" in content else content
    with suppress(ValueError):  # DER and PKCS#12 are not base64.
        if decoded := base64.b64decode("".join(text.split()), validate=True):
            return _unwrapped_certificates(decoded)
    return content


def _listeners(document: Mapping[str, Any]) -> list[tuple[paths.OptionPath, dict[str, Any]]]:
    return [found for found in paths.find(document, "listener.*") if isinstance(found[1], dict)]


def _migrated(content: bytes, document: Mapping[str, Any], protocols: Mapping[str, Any]) -> bytes:
    removed = [option_path for option_path, _ in paths.find(document, "node.kernel_relay")]
    for option_path, listener in _listeners(document):
        protocol = protocols.get(str(listener.get("name")))
        removed += [(*option_path, option) for option in misplaced_options(listener, protocol)]
    pubsub = document.get("pubsub")
    if not removed and not isinstance(pubsub, dict):
        return content

    editable = tomlkit.parse(text_of(Path(), content))
    for *table_path, option in removed:
        table: Any = editable
        for key in table_path:
            table = table[key]
        # tomlkit deletes a subtable that stands apart from its listener, but then raises this.
        with suppress(KeyError):
            del table[option]
    if isinstance(pubsub, dict):
        del editable["pubsub"]
        editable["redis"] = {"sessions": False, **pubsub}
    return tomlkit.dumps(editable).encode()
