"""MQTT brokers that know nothing of each other."""

import getpass
from pathlib import Path

from tests.peers.harness.backends import Backend, require, tool
from tests.peers.harness.ports import free_port

NEW_SESSION = b"\x20\x02\x00\x00"
SESSION_PRESENT = b"\x20\x02\x01\x00"
"""The CONNACK of MQTT 3.1.1 for a new client, and for a client that the broker knows."""


def mosquitto(name: str, root: Path, *, is_persistent: bool = False) -> Backend:
    """Return a broker, not started yet, that admits everybody; it may keep sessions on disk.

    Only a persistent broker logs its clients, which would burden a benchmark.
    """
    require("mosquitto")
    folder, port = root / name, free_port()
    folder.mkdir(parents=True)
    config = folder / "mosquitto.conf"
    persistence = f"persistence true\npersistence_location {folder}/\n" if is_persistent else ""
    config.write_text(
        f"user {getpass.getuser()}\nlistener {port} 127.0.0.1\nallow_anonymous true\n"
        f"connection_messages {str(is_persistent).lower()}\n{persistence}"
    )
    return Backend(name, [tool("mosquitto"), "-c", str(config)], folder, port)
