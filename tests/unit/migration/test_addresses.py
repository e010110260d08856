"""The addresses in the files of other proxies."""

from meshlb.migration.addresses import PORTS_MAX, backend_address, listener_addresses


def test_a_range_of_too_many_ports_gives_no_listeners() -> None:
    assert len(listener_addresses(f":1-{PORTS_MAX}")) == PORTS_MAX
    assert listener_addresses(f":1-{PORTS_MAX + 1}") == []


def test_an_offset_is_not_taken_for_a_port() -> None:
    assert backend_address("10.0.0.1:+1000") is None
