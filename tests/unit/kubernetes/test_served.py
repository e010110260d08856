"""The listeners that Gateways add to those of the file."""

from meshlb.config.changes import SitesChange
from meshlb.config.schema import Settings
from meshlb.kubernetes.gateway.objects import Gateway, GatewayListener
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.served import IngressRoutes, ServingListeners
from meshlb.kubernetes.translation.config_map import ControllerConfig


def test_a_gateway_listens_in_both_families_with_the_limits_but_not_the_routes_of_the_file():
    common = {"ingress": True, "max_connections": 7, "pool": "own", "routes": [{"refuse": 403}]}
    listeners = [
        {"name": "https", "bind": "0.0.0.0:8443", "tls": {}, **common},
        {"name": "http", "bind": "0.0.0.0:8080", **common},
        {"name": "http6", "bind": "[::]:8080", **common},
    ]
    settings = Settings.model_validate({"listener": listeners})
    gateway = Gateway({}, (GatewayListener("web", 80, scope="shop"),), ports={80: 20_000})
    routes = IngressRoutes(ServingListeners(ControllerConfig()), gateways={Name("a", "b"): gateway})
    served = routes.add_to(settings)
    added = served.listeners[len(listeners) :]
    binds = {each.name: str(each.bind) for each in added}
    assert binds == {"http@shop": "0.0.0.0:20000", "http6@shop": "[::]:20000"}
    assert {(each.max_connections, each.pool, each.routes) for each in added} == {(7, None, ())}
    assert SitesChange.between(served, routes.add_to(settings)).listeners == {}
