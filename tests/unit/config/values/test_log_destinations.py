"""The values of `access_log`, including the words of other proxies."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.config.values.log_destinations import (
    LOCAL_SYSLOG,
    LOG_DESTINATION,
    STDERR,
    STDOUT,
    LogDestination,
    Syslog,
    is_unlikely_file_name,
)
from meshlb.model import Address

FOLDER = Path("/etc/meshlb")


def read(value: object) -> LogDestination | None:
    return LOG_DESTINATION.read(value, FOLDER)


@pytest.mark.parametrize(
    ("value", "destination"),
    [
        ("access.log", FOLDER / "access.log"),
        ("./stdout", FOLDER / "stdout"),
        ("/dev/stdout", STDOUT),
        ("stdout", STDOUT),
        ("-", STDOUT),
        ("STDERR", STDERR),
        ("off", None),
        ("journald", Syslog(LOCAL_SYSLOG)),
        ("/dev/log", Syslog(LOCAL_SYSLOG)),
        ("syslog:server=unix:/dev/log,tag=lb", Syslog(LOCAL_SYSLOG, tag="lb")),
        ("syslog:server=logs.example", Syslog(Address("logs.example", 514))),
        ("syslog:server=[::1]:15,nohostname", Syslog(Address("::1", 15), has_hostname=False)),
        ("192.0.2.1:514", Syslog(Address("192.0.2.1", 514))),
        ("udp@192.0.2.1", Syslog(Address("192.0.2.1", 514))),
        ("udp://192.0.2.1:15", Syslog(Address("192.0.2.1", 15))),
    ],
)
def test_the_words_of_other_proxies_are_understood(value: str, destination) -> None:
    assert read(value) == destination
    assert not is_unlikely_file_name(destination)


@pytest.mark.parametrize(
    "value",
    ["", 1, "syslog:server=", "syslog:server=a:70000", "SYSLOG:facility=x", "syslog:tag=a b"],
)
def test_a_faulty_destination_is_refused(value: object) -> None:
    with pytest.raises(ValueError, match=r"."):
        read(value)


@pytest.mark.parametrize("value", ["on", "|rotatelogs", "tcp@a:514", "stdout format raw local0"])
def test_a_file_that_is_named_like_another_destination_is_noticed(value: str) -> None:
    assert read(value) == FOLDER / value
    assert is_unlikely_file_name(read(value))


PARTS = [
    "server=",
    "unix:/",
    "a",
    ".",
    ":",
    "5",
    "[",
    "]",
    ",",
    "tag=",
    "facility=",
    "user",
    "severity=",
    "warn",
    "nohostname",
    "\x00",
    "é",
]


@given(st.lists(st.sampled_from(PARTS)).map("".join))
def test_any_syslog_destination_is_refused_or_shown_as_it_is_read(parameters: str) -> None:
    try:
        destination = read(f"syslog:{parameters}")
    except ValueError:
        return
    assert read(str(destination)) == destination
