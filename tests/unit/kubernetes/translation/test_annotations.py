"""The table of annotations, as objects and the manual show it."""

import pytest

from meshlb.kubernetes.translation.annotations import FINDINGS_MAX, TABLE, Treatment
from tests.unit.kubernetes.translation.cluster import (
    LOGIN,
    answers,
    ingress,
    told,
    translated,
)


def test_each_annotation_that_is_not_served_is_named_as_the_table_says() -> None:
    enabling = {"auth-url": LOGIN["auth-url"], "affinity": "cookie", "auth-type": "digest"}
    for name, rule in TABLE.items():
        if rule.treatment is not Treatment.SERVED and rule.needs != "auth-tls-secret":
            needed = {rule.needs: enabling.get(rule.needs, "true")} if rule.needs else {}
            said = told(translated(ingress("app", "/", {name: "other", **needed}))).get("app", "")
            found = "rejected" if said.startswith("rejected") else "noted" if said else "not needed"
            assert (name, found) == (name, rule.treatment)


def test_a_snippet_for_the_login_service_may_ask_for_the_fields_that_it_gets_anyway() -> None:
    usual = "proxy_set_header  X-Forwarded-Host $http_host;\n"
    for snippet, answer in ((usual, "app"), (f"{usual}proxy_set_header X-Group a;", "503")):
        made = translated(ingress("app", "/", {**LOGIN, "auth-snippet": snippet}))
        assert answers(made, "/") == [answer]


def test_a_misspelt_snippet_is_rejected_only_if_it_may_refuse_clients() -> None:
    texts = ("proxy_http_version 1.1;", "deny all;")
    made = [translated(ingress("app", "/", {"server-snippets": text})) for text in texts]
    assert [answers(each, "/") for each in made] == [["app"], ["503"]]


def test_an_object_has_a_limited_number_of_findings() -> None:
    made = translated(
        ingress("app", "/", {"server-alias": " ".join(f"a*{n}" for n in range(2 * FINDINGS_MAX))})
    )
    assert told(made)["app"].count("server-alias") == FINDINGS_MAX


SWITCHED_ON = {
    "affinity": {"affinity": "cookie"},
    "session-": {"affinity": "cookie"},
    "cors-": {"enable-cors": "true"},
    "limit-": {"limit-rps": "1"},
    "auth-": {**LOGIN, "auth-signin": "https://login.test/"},
    "proxy-ssl-": {"backend-protocol": "HTTPS", "proxy-ssl-name": "b.test"},
    "permanent-": {"permanent-redirect": "https://b.test/"},
    "temporal-": {"temporal-redirect": "https://b.test/"},
    "x-forwarded-": {"rewrite-target": "/"},
}
"""What the annotations whose names begin so need for an effect."""

DEFAULTS = {
    *("ssl-redirect: true", "cors-allow-credentials: true"),
    "session-cookie-change-on-failure: true",
    "service-upstream: true",  # This Service has no address.
}


@pytest.mark.parametrize("is_alone", [True, False])
def test_each_value_of_each_annotation_has_an_effect_or_a_note(*, is_alone: bool) -> None:
    silent = set()
    for name in (n for n, rule in TABLE.items() if rule.treatment is not Treatment.NOT_NEEDED):
        others = next((on for key, on in SWITCHED_ON.items() if name.startswith(key)), {})
        others = {} if is_alone else others
        without = translated(ingress("app", "/a", others))
        for value in {"true", "on", "777", "-1", "5s", "/b", "$odd"} - {
            *TABLE[name].harmless_values
        }:
            if translated(ingress("app", "/a", {**others, name: value})) == without:
                silent.add(f"{name}: {value}")
    assert not (unexpected := ", ".join(sorted(silent - DEFAULTS))), unexpected


@pytest.mark.parametrize(
    "says",
    [
        {"whitelist-source-range": "10.0.0.1", "allowlist-source-range": "10.0.0.2"},
        {"permanent-redirect": "/b", "temporal-redirect": "/c"},
        {"upstream-hash-by": "$remote_addr", "affinity": "cookie"},
        {"app-root": "/other"},
    ],
)
def test_an_annotation_that_another_one_outranks_gets_a_note(says: dict[str, str]) -> None:
    made = translated(ingress("old", "/", {"app-root": "/start"}), ingress("app", "/a", says))
    assert told(made)["app"].startswith(next(iter(says)))
