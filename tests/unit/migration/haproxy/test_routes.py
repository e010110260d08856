"""What the rules of a frontend become beside refusals, which `test_haproxy_refusals` has."""

from typing import Any

import pytest

from meshlb.migration.haproxy.edits import HEADER_EDIT_CASES_MAX
from tests.unit.migration.importing import (
    HAPROXY,
    ends,
    http_answer,
    imported,
    served,
    whole_listener,
)


def listener(rule: str) -> dict[str, Any]:
    only = whole_listener(imported(HAPROXY % rule))
    return dict(only)


@pytest.mark.parametrize(
    ("rule", "target"),
    [
        ("redirect prefix https://new.example", "https://new.example"),
        ("redirect location https://new.example", "https://new.example/"),
        ("redirect location https://new.example/a", "https://new.example/a"),
        ("http-request redirect location /new?%[query]", "/new{query}"),
        ("http-request redirect location https://%[hdr(host)]%[pathq]", "https://{host}"),
    ],
)
def test_a_redirection_keeps_the_path_where_haproxy_does(rule: str, target: str) -> None:
    (route,) = listener(f"{rule} if {{ path /old }}")["routes"]
    assert route == {"path": "/old", "exact": True, "redirect": target, "redirect_status": 302}


@pytest.mark.parametrize(
    ("rule", "is_bare_kept"),
    [
        (r"http-request replace-path ^/api(/)?(.*) /\2", False),
        (r"http-request replace-path ^/api/(.*) /\1", True),
        (r"http-request replace-uri ^/api(/.*)?$ \1", False),
        ("http-request set-path %[path,regsub(^/api/,/)]", True),
        ("http-request set-path %[path,regsub(^/api/?,/)]", False),
        ("http-request set-path %[path,regsub(^/api,)]", False),
        ("http-request set-pathq %[pathq,regsub(^/api/,/)]", True),
        (r"http-request replace-pathq ^/api/(.*) /\1", True),
        (r"reqrep ^([^\ :]*)\ /api/(.*) \1\ /\2", True),
        (r"reqirep ^([^\ ]*)\ /api/(.*) \1\ /\2", True),
        (r"reqrep ^([^\ ]*\ /)api[/]?(.*) \1\2", False),
    ],
)
def test_each_haproxy_way_of_stripping_a_prefix_is_imported(rule: str, is_bare_kept: bool) -> None:
    found = imported(HAPROXY % "" + f"    {rule}\n")
    bare = "app" if is_bare_kept else "app:/"
    assert ends(found, "/api/a", "/api", "/b") == ["app:/a", bare, "app"]


@pytest.mark.parametrize(
    ("rule", "asked", "seen"),
    [
        (r"http-request replace-path /old/(.*) /new/\1", "/old/a", "/new/a"),
        ("http-request set-path /a%[path]", "/b/c", "/a/b/c"),
        ("http-request set-path %[path,regsub(^/img/,/img_)]", "/img/a", "/img_a"),
        (r"reqrep ^([^\ :]*)\ /foo/(.*) \1\ /bar/\2", "/foo/a", "/bar/a"),
    ],
)
def test_a_part_of_a_path_is_changed(rule: str, asked: str, seen: str) -> None:
    found = imported(HAPROXY % "" + f"    {rule}\n")
    assert http_answer(served(found), "x", asked) == f"app:{seen}"
    (note,) = found.notes.lines()
    assert "merges repeated slashes" in note


def test_another_host_is_asked_for_in_the_old_way() -> None:
    text = HAPROXY % "" + "    reqirep ^Host: Host:\\ inner.example\n"
    only = whole_listener(imported(text))
    assert only["headers"] == {"set_request": {"Host": "inner.example"}}


def test_routes_have_the_comments_of_their_rules() -> None:
    rules = """# the office alone
    http-request deny if { path_beg /admin } !{ src 10.0.0.0/8 }
    #--- pictures ---
    #acl old path /old
    acl static path_end -i .jpg
    use_backend app if static"""
    found = imported(HAPROXY % rules)
    comments = [line.strip() for line in found.text.splitlines() if line.startswith("    #")]
    assert comments == ["# the office alone", "# pictures"]


def test_a_field_for_some_requests_is_that_of_their_route() -> None:
    found = listener("http-request set-header X-Api yes if { path_beg /api }")
    assert found["pool"] == "app"
    assert found["routes"] == [
        {"path": "/api*", "pool": "app", "headers": {"set_request": {"X-Api": "yes"}}}
    ]


REWRITTEN = {"path": "/api/*", "pool": "app", "strip_prefix": "/api", "map_locations": False}


@pytest.mark.parametrize("where", ["frontend", "backend"])
def test_a_path_that_alone_is_changed_has_a_route_of_its_own(where: str) -> None:
    rule = r"http-request replace-path ^/api/(.*) /\1"
    text = HAPROXY % (rule if where == "frontend" else "")
    text += f"    {rule}\n" if where == "backend" else ""
    only = whole_listener(imported(text))
    assert (only["pool"], only["routes"]) == ("app", [REWRITTEN])


def test_a_rule_that_matches_a_rewritten_path_is_noted() -> None:
    rule = r"http-request replace-path ^/api/(.*) /\1"
    text = HAPROXY % f"{rule}\n    use_backend other if {{ path_beg /x }}"
    text += "backend other\n    server s2 10.0.0.2:80\n"
    found = imported(text)
    (note,) = found.notes.lines()
    assert "routes match the path that the client sent" in note


def test_metrics_on_a_path_are_those_of_the_node() -> None:
    rule = "http-request use-service prometheus-exporter if { path /metrics }"
    (route,) = listener(f"{rule} {{ src 10.0.0.0/8 }}")["routes"]
    assert route == {
        "path": "/metrics",
        "exact": True,
        "from": ["10.0.0.0/8"],
        "status_page": "metrics",
    }
    found = imported(HAPROXY % rule)
    (note,) = found.notes.lines()
    assert "has no password, so the page is now visible only from private networks" in note


@pytest.mark.parametrize(
    "rules",
    [
        # The first rule takes the small letters alone.
        "http-request deny if { path_end .d }\n    http-request tarpit if { path,lower /a.d }",
        "http-request allow if !{ path,lower /a.d }\n    http-request deny if !{ path_end .d }",
    ],
)
def test_capitals_that_a_later_rule_refuses_stay_refused(rules: str) -> None:
    found = imported(HAPROXY % rules)
    assert ends(found, "/a.D") in (["403"], ["500"])


def test_a_redirection_behind_a_changed_path_is_noted() -> None:
    rules = "http-request set-path %[path,regsub(^/a/,/)]\n    redirect scheme https if METH_GET"
    found = imported(HAPROXY % rules)
    rewrite_note, redirect_note = found.notes.lines()
    assert "routes match the path that the client sent" in rewrite_note
    assert "after an earlier change" in redirect_note


@pytest.mark.parametrize("rest", [r"/x/\1 if { req.hdr_cnt(x) gt 1 }", r"/%[src]/\1"])
def test_a_path_that_no_route_can_change_stays_and_is_noted(rest: str) -> None:
    text = f"{HAPROXY % ''}    http-request replace-path /old/(.*) {rest}\n"
    found = imported(text)
    assert "rewrite = " not in found.text
    assert found.notes


def test_capitals_still_need_a_login() -> None:
    rule = "http-request auth if !{ path_end b } !{ http_auth(staff) }"
    text = f"userlist staff\n    user ali insecure-password open\n{HAPROXY % rule}"
    found = imported(text, has_files=True)
    assert whole_listener(found)["routes"][0]["unless"] == [{"path_regex": "b$"}]


def test_a_field_with_too_many_conditions_is_left_out_with_a_note() -> None:
    cases = " || ".join(
        f"{{ path /{n} }} {{ hdr(host) -i h{n} }}" for n in range(HEADER_EDIT_CASES_MAX + 1)
    )
    found = imported(HAPROXY % f"http-request set-header X-Api yes if {cases}")
    assert "routes that need it" in " ".join(found.notes.lines())


@pytest.mark.parametrize(
    ("in_frontend", "in_backend", "is_noted"),
    [
        ("http-request set-header X-Key a", "http-request del-header X-Key", True),
        ("http-response del-header X-Key", "http-response set-header X-Key b", True),
        ("http-response set-header X-Key a", "http-response set-header X-Key b", True),
        ("http-request set-header X-Key a if METH_GET", "http-request set-header X-Key b", True),
        ("http-request set-header X-Key a", "http-request set-header X-Key b", False),
        ("http-request del-header X-Key", "http-request set-header X-Key b", False),
    ],
)
def test_a_header_edit_that_no_longer_comes_last_is_noted(
    in_frontend: str, in_backend: str, is_noted: bool
) -> None:
    found = imported(HAPROXY % in_frontend + f"    {in_backend}\n")
    assert ("no longer overrides" in "".join(found.notes.lines())) == is_noted


@pytest.mark.parametrize("condition", ["", " if !{ ssl_fc }"])
def test_the_scheme_of_the_listener_overrides_an_earlier_value(condition: str) -> None:
    rule = "http-request set-header X-Forwarded-Proto"
    only = listener(f"{rule} https\n    {rule} http{condition}")
    assert only["headers"] == {"set_request": {"X-Forwarded-Proto": "http"}}


@pytest.mark.parametrize("edit", ["set-header X-Admin yes", "replace-path ^/a$ /admin"])
@pytest.mark.parametrize(("removed", "is_noted"), [("X-Role", True), ("X-Other", False)])
def test_an_edit_that_tests_a_removed_header_is_noted(
    edit: str, removed: str, is_noted: bool
) -> None:
    rules = (
        f"http-request del-header {removed} unless {{ src 10.0.0.0/8 }}\n"
        f"    http-request {edit} if {{ hdr(x-role) admin }}"
    )
    warnings = "".join(imported(HAPROXY % rules).notes.warnings())
    assert ("tests the request after a change" in warnings) == is_noted


def test_a_response_header_that_is_added_and_then_removed_is_noted() -> None:
    text = HAPROXY % "http-response del-header X-Key" + "    http-response add-header X-Key b\n"
    assert "no longer overrides" in "".join(imported(text).notes.lines())


def test_a_value_that_a_backend_adds_to_that_of_the_frontend_is_noted() -> None:
    text = HAPROXY % "http-request add-header X-Role a" + "    http-request add-header X-Role b\n"
    assert "the value of an earlier rule" in "".join(imported(text).notes.lines())


def test_values_that_are_added_under_two_spellings_of_a_name_are_joined() -> None:
    only = listener("http-request add-header X-Role a\n    http-request add-header x-role b")
    assert only["headers"] == {"set_request": {"X-Role": "a, b"}}


def test_a_repeated_header_edit_overrides_the_edit_in_between() -> None:
    rules = (
        f"http-request set-header X-Key {value} if {{ hdr({name}) 1 }}"
        for value, name in ("ap", "bq", "ar")
    )
    first, *_ = listener("\n    ".join(rules))["routes"]
    assert first["header"].keys() == {"p", "q", "r"}
    assert first["headers"] == {"set_request": {"X-Key": "a"}}


@pytest.mark.parametrize(
    ("arguments", "asked", "seen"),
    [
        ("^/api,/v2", "/api-docs", "/v2-docs"),
        ("^/img/?,/img_", "/img/a", "/img_a"),
        ("^/api/?,/", "/apix", "/x"),
        ('"^/(en|de)/",/', "/de/shop", "/shop"),
        ('"^/(en|de)/",/all/', "/de/shop", "/all/shop"),
    ],
)
def test_regsub_replaces_only_the_text_that_it_matches(
    arguments: str, asked: str, seen: str
) -> None:
    found = imported(HAPROXY % f"http-request set-path '%[path,regsub({arguments})]'")
    assert http_answer(served(found), "x", asked) == f"app:{seen}"


@pytest.mark.parametrize(
    ("rule", "is_noted"),
    [
        (r"replace-path /api/(.*) /\1", True),
        ("set-path %[path,regsub(/api/,/v2/)]", True),
        (r"replace-path /api(/)?(.*) /\2 if { path_beg /api }", False),
        (r"replace-path /api/(.*) /v2/\1", False),
        (r"replace-path ^/api/(.*) /\1", False),
    ],
)
def test_a_rewrite_that_differs_in_the_middle_of_a_path_is_noted(rule: str, is_noted: bool) -> None:
    found = imported(HAPROXY % "" + f"    http-request {rule}\n")
    assert ("has no `^`" in "".join(found.notes.lines())) == is_noted


def test_a_rewrite_without_an_anchor_needs_no_note_behind_a_rule_for_its_prefix() -> None:
    text = HAPROXY % "use_backend api if { path_beg /api/ }"
    text += "backend api\n server s2 10.0.0.2:80\n http-request replace-path /api/(.*) /\\1\n"
    assert ends(imported(text), "/api/a", "/b/api/a") == ["api:/a", "app"]
