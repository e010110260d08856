"""Migrates the configuration files in stored pushes and backups, which an operator cannot edit.

Releases up to 0.10.0 accepted the options that `required_lines` now refuses. All but `[pubsub]` had
no effect, so a migrated file means the same. Its other lines stay as they are.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

lazy import tomlkit

from meshlb.config import paths
from meshlb.config.includes import parse_or_empty
from meshlb.config.required_lines import misplaced_options
from meshlb.text.saved_files import text_of


def migrated_files(contents: Mapping[str, bytes], *, main: str) -> dict[str, bytes]:
    """Return the files of one configuration, by name, without the removed options."""
    documents = {name: parse_or_empty(content) for name, content in contents.items()}
    # Another file may add options to a listener of the main file, or override its protocol.
    protocols = {
        str(listener.get("name")): listener["protocol"]
        for name in sorted(documents, key=lambda name: name != main)
        for _, listener in _listeners(documents[name])
        if "protocol" in listener
    }
    return {name: _migrated(contents[name], documents[name], protocols) for name in contents}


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
        del table[option]
    if isinstance(pubsub, dict):
        del editable["pubsub"]
        editable["redis"] = {"sessions": False, **pubsub}
    return tomlkit.dumps(editable).encode()
