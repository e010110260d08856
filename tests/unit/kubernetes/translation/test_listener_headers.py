"""The fields that listeners add for Ingress objects."""

from pathlib import Path

from meshlb.config import parse
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.listener_headers import (
    ingress_nginx_headers,
    merged_listener_headers,
)


def test_listeners_tell_pods_the_scheme_and_send_the_hsts_of_the_config_map() -> None:
    text = 'node.data_dir = "a"\nkubernetes.ingress_class = "a"\n[[listener]]\nname = "a"\n'
    settings = parse(f'{text}bind = "127.0.0.1:1"\ningress = true\ntls = {{}}', directory=Path())
    config = ControllerConfig.from_data({"hsts-max-age": "60", "hsts-include-subdomains": "false"})
    headers = merged_listener_headers(settings.listeners[0], config)
    assert {("X-Scheme", "https"), ("X-Forwarded-Port", "443")} < {*headers.set_request}
    assert headers.set_response == (("Strict-Transport-Security", "max-age=60"),)
    assert headers.default_request == (("X-Request-ID", "{request_id}"),)
    assert "Proxy" in headers.remove_request


def test_pods_get_the_original_client_only_from_behind_a_trusted_proxy() -> None:
    name, config = "X-Original-Forwarded-For", ControllerConfig()
    assert name in ingress_nginx_headers(config, has_tls=False)["remove_request"]
    assert (
        ingress_nginx_headers(config, has_tls=False, is_behind_proxy=True)["set_request"][name]
        == "{client}"
    )
