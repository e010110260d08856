"""Which keys of other proxies become `shared` or `hash_by`, and which requests they unite."""

import pytest

from meshlb.migration.session_keys import KEYS_MAX, UNKNOWN, ForeignKey, distinct_keys
from tests.unit.migration.importing import pool_and_notes
from tests.unit.migration.samples import NGINX_ANNOTATION, haproxy, ingress, nginx

SHARING = {
    haproxy("stick on url_param(room)"): True,
    haproxy("balance url_param room"): True,
    haproxy("stick on path"): True,
    haproxy("stick on base | balance uri"): True,
    haproxy("stick on hdr(X-Room),url_dec"): True,
    nginx("hash $arg_room"): True,
    ingress(f"{NGINX_ANNOTATION}upstream-hash-by", "$arg_room"): True,
    haproxy("stick on urlp(jsessionid,;)"): False,
    haproxy("stick on req.cook(room),url_dec"): False,
    haproxy("stick on hdr(X-User)"): False,
    haproxy("balance source"): False,
    haproxy("cookie S insert | balance url_param user"): False,
    nginx("sticky route $arg_route"): False,
}
HASHES = {
    haproxy("balance uri"): "path",
    haproxy("balance uri whole"): "target",
    haproxy("balance hash path,sha1"): "path",
    haproxy("balance hash url,field(1,?)"): "path",
    haproxy("balance hash pathq"): "target",
    nginx("hash $uri consistent"): "path",
    nginx("hash $uri$is_args$args"): "target",
    nginx("hash $scheme://$host$request_uri"): "target",
    ingress(f"{NGINX_ANNOTATION}upstream-hash-by", "$uri"): "path",
}


@pytest.mark.parametrize(("text", "is_shared"), SHARING.items(), ids=range(len(SHARING)))
def test_parameters_and_paths_are_shared_with_a_note(text: str, is_shared: bool) -> None:
    pool, notes = pool_and_notes(text)
    assert pool["sticky"][-1].get("shared", False) == ("shared = true" in notes) == is_shared, text
    assert "NOT STICKY" not in notes


@pytest.mark.parametrize(("text", "part"), HASHES.items(), ids=range(len(HASHES)))
def test_a_hash_of_the_url_stores_no_pins_and_its_note_names_shared(text: str, part: str) -> None:
    pool, notes = pool_and_notes(text)
    assert (pool["hash_by"], "sticky" in pool) == (part, False), text
    assert "shared = true" in notes
    assert "NOT STICKY" not in notes


def test_a_key_from_too_many_places_ends_with_an_unknown_one() -> None:
    keys = [ForeignKey("query", f"a{number}") for number in range(KEYS_MAX + 1)]
    assert distinct_keys(keys[:-1]) == keys[:-1]
    assert distinct_keys(keys) == [*keys[:-2], UNKNOWN]


def test_pools_that_compare_keys_differently_do_not_share_their_sessions() -> None:
    text = haproxy("stick on urlp(room),lower") + haproxy("stick on urlp(room) table a", "b", 81)
    assert "NOT STICKY: listen b" in pool_and_notes(text)[1]
