"""The largest value that an option takes."""

import pytest

from meshlb.config.schema import cluster, listener, pool, route, tls
from meshlb.config.values.kinds import (
    HEADER_VALUE_BYTES_MAX,
    MATCH_BYTES_MAX,
    RECENT_NETWORK_LISTS_MAX,
    UNIX_PATH_BYTES_MAX,
)
from meshlb.kubernetes.translation.objects import schema_error


@pytest.mark.parametrize(
    ("table", "option", "most"),
    [
        (cluster.RebalanceSettings, "rate", cluster.RATE_MAX),
        (cluster.ClusterSettings, "size", cluster.MEMBERS_LIVE_MAX),
        (listener.ConnectionLimitSettings, "connections", route.REQUESTS_MAX),
        (listener.ConnectionLimitSettings, "burst", route.REQUESTS_MAX),
        (listener.ListenerSettings, "max_connections", listener.CONNECTIONS_MAX),
        (pool.BackendSettings, "weight", pool.WEIGHT_MAX),
        (pool.BackendSettings, "backup", pool.BACKUP_TIER_MAX),
        (route.LimitSettings, "requests", route.REQUESTS_MAX),
        (route.LimitSettings, "burst", route.REQUESTS_MAX),
        (tls.ClientCheckSettings, "client_verify_depth", tls.VERIFY_DEPTH_MAX),
    ],
)
def test_a_number_above_the_limit_of_its_option_is_refused(table, option, most) -> None:
    assert not schema_error(table, option, most)
    assert schema_error(table, option, most + 1)


@pytest.mark.parametrize(
    ("option", "most", "value_with"),
    [
        ("headers.set_request", HEADER_VALUE_BYTES_MAX, lambda text: {"X-A": text}),
        ("query", MATCH_BYTES_MAX, lambda text: {"a": text}),
        ("query", MATCH_BYTES_MAX, lambda text: {text: "a"}),
    ],
)
def test_a_text_above_the_limit_of_its_option_is_refused(option, most, value_with) -> None:
    assert not schema_error(route.RouteSettings, option, value_with("a" * most))
    assert schema_error(route.RouteSettings, option, value_with("a" * (most + 1)))


def test_the_path_of_a_unix_socket_must_fit_its_address() -> None:
    longest = "unix:" + "/".ljust(UNIX_PATH_BYTES_MAX, "a")
    assert not schema_error(pool.BackendSettings, "address", longest)
    assert schema_error(pool.BackendSettings, "address", longest + "a")


def test_only_recent_lists_of_networks_are_shared() -> None:
    def read(number):
        return route.RouteSettings.model_validate(
            {"from": [f"10.{number}.0.0/16"], "refuse": 403}
        ).from_

    first = read(0)
    assert read(0) is first
    for number in range(RECENT_NETWORK_LISTS_MAX):
        read(number + 1)
    assert read(0) is not first
