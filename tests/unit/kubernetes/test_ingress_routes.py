"""The listeners that Gateways add to those of the file."""

import pytest

from meshlb.config.changes import SitesChange
from meshlb.config.schema import ListenerSettings, Settings
from meshlb.kubernetes.gateway.objects import Gateway, GatewayListener
from meshlb.kubernetes.ingress_routes import IngressRoutes, ServingListeners
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.config_map import ControllerConfig


def test_a_gateway_listens_in_both_families_with_the_limits_but_not_the_routes_of_the_file():
    common = {"ingress": True, "max_connections": 7, "pool": "own", "routes": [{"refuse": 403}]}
    listeners = [
        {"name": "https", "bind": "0.0.0.0:8443", "tls": {}, **common},
        {"name": "http", "bind": "0.0.0.0:8080", **common},
        {"name": "http6", "bind": "[::]:8080", **common},
    ]
    settings = Settings.model_validate({"listener": listeners})
    gateway = Gateway({}, (GatewayListener("web", 80, scope="shop"),), target_ports={80: 20_000})
    routes = IngressRoutes(ServingListeners(ControllerConfig()), gateways={Name("a", "b"): gateway})
    served = routes.add_to(settings)
    added = served.listeners[len(listeners) :]
    binds = {each.name: str(each.bind) for each in added}
    assert binds == {"http@shop": "0.0.0.0:20000", "http6@shop": "[::]:20000"}
    assert {(each.max_connections, each.pool, each.routes) for each in added} == {(7, None, ())}
    assert SitesChange.between(served, routes.add_to(settings)).listeners == {}


def made_from(options: dict, *, has_tls: bool) -> ListenerSettings:
    """Return the listener for port 444 of a Gateway, if the file's only one has `options`."""
    model = {"name": "only", "bind": "0.0.0.0:8443", "ingress": True, **options}
    settings = Settings.model_validate({"listener": [model]})
    listener = GatewayListener("web", 444, has_tls=has_tls, scope="shop")
    gateways = {Name("a", "b"): Gateway({}, (listener,), target_ports={444: 20_000})}
    return ServingListeners(ControllerConfig()).listeners_for(settings, gateways)[-1]


def test_a_gateway_does_not_bypass_the_files_check_of_client_certificates():
    options = {"tls": {"client_ca": "/ca.pem", "cert": "/own.pem", "key": "/own.key"}}
    secure = made_from(options, has_tls=True)
    assert (str(secure.tls.client_ca), secure.tls.pairs, secure.routes) == ("/ca.pem", (), ())
    assert [each.refuse for each in made_from(options, has_tls=False).routes] == [403]


@pytest.mark.parametrize(
    ("config_map", "options", "client_header"),
    [
        ({"use-forwarded-headers": "true"}, {}, "X-Forwarded-For"),
        ({"enable-real-ip": "true"}, {}, "X-Forwarded-For"),
        ({"enable-real-ip": "true"}, {"client_header": "Forwarded"}, "Forwarded"),
        ({"use-forwarded-headers": "false", "proxy-real-ip-cidr": "10.0.0.0/8"}, {}, None),
        ({"use-forwarded-headers": "true"}, {"trusted_proxies": ["10.0.0.0/8"]}, None),
    ],
)
def test_listeners_expect_the_proxy_that_only_the_config_map_knows(
    config_map, options, client_header
):
    model = {"name": "only", "bind": "0.0.0.0:8080", "ingress": True, **options}
    listener = GatewayListener("web", 81, has_tls=False, scope="shop")
    gateways = {Name("a", "b"): Gateway({}, (listener,), target_ports={81: 20_000})}
    serving = ServingListeners(ControllerConfig.from_data(config_map))
    listeners = serving.listeners_for(Settings.model_validate({"listener": [model]}), gateways)
    assert [each.client_header for each in listeners] == [client_header] * 2


def test_a_gateway_accepts_proxy_headers_from_the_senders_in_the_file():
    options = {"proxy_protocol": True, "proxy_protocol_from": ["10.0.0.0/8"]}
    assert made_from(options, has_tls=True).proxy_protocol_from == ("10.0.0.0/8",)


def test_a_gateway_does_not_lead_to_the_pools_of_the_files_split():
    assert not made_from({"split": {"old": 1, "new": 1}}, has_tls=False).pools


def test_clients_of_a_gateway_cannot_forge_the_fields_that_pods_trust():
    headers = made_from({}, has_tls=True).headers
    told = {"X-Real-IP": "{client}", "X-Forwarded-Port": "444", "X-Scheme": "https"}
    assert told.items() <= dict(headers.set_request).items()
    assert not headers.set_response
