"""Finds the configuration errors (faults) that involve several options.

An example is two listeners at one address. The checks read the raw TOML document, so that their
faults are reported together with those of single values. They skip values of a wrong type, which
the schema reports. For TLS, see `certificates.tls_faults`.

`faults` runs each function in `CHECKS`, and each of these yields one message for each fault.
`paths.find` yields the option path, such as `("listener", 0, "bind")`, and the value of each match
of a pattern, and `paths.show` formats an option path for a message.
"""

import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from meshlb.config import paths
from meshlb.config.bound_addresses import BoundAddresses
from meshlb.config.faults.wording import nearest, show_value
from meshlb.config.paths import OptionPath
from meshlb.config.schema import ADMIN_ADDRESS, RouteSettings, Settings
from meshlb.config.schema.declarations import (
    declarations,
)
from meshlb.config.schema.probes import status_ranges
from meshlb.config.schema.route import ACTIONS, FURTHER_CONDITIONS, POOL_SPLIT_OR_FILES
from meshlb.core.affinity.keys.key_kinds import KINDS, kinds_with
from meshlb.core.expressions import ExpressionError, path_expression_of
from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.core.protocols.http.placeholders import USER
from meshlb.model import Address

SECRETS_MAX: Final = 8
"""The most cluster secrets that can be configured; the wire format's keyring holds no more."""

BIND_OPTIONS: Final = (
    *("cluster.bind", "admin.bind", "redis.bind"),
    *("dns.bind.*", "listener.*.bind"),
)
"""The options with the addresses at which a node listens."""

SPLIT_OPTIONS: Final = ("split", "sni.*.split", "routes.*.split")
"""The options of a listener that hold a split, which divides new sessions between pools."""

Document = Mapping[str, Any]


def faults(document: Document) -> Iterator[str]:
    """Yield a message for each fault that involves several options of the document."""
    for check in CHECKS:
        yield from check(document)


def _parsed_value(option_path: OptionPath, raw: Any) -> Any:
    """Return `raw` as the schema parses the option at `option_path`; None if it is invalid."""
    try:
        return paths.at(Settings, option_path).read(raw, Path())
    except ValueError:
        return None


def _as_table(table: object) -> Mapping[str, Any]:
    """Return `table`, or an empty table if it has another type."""
    return table if isinstance(table, Mapping) else {}


def _as_list(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def _pools_have_backends(document: Document) -> Iterator[str]:
    for option_path, pool in paths.find(document, "pool.*"):
        if not isinstance(pool, Mapping):
            continue
        where = paths.show(option_path)
        if not pool.get("backend") and "discover" not in pool:
            yield (
                f"{where}: has no backend; it needs at least one [[{where}.backend]], or `discover`"
            )
        if "resolvers" in pool and "discover" not in pool:
            yield f"{where}.resolvers: has no effect without `discover`; remove it"
        elif "resolvers" in pool and str(pool["discover"]).startswith("k8s:"):
            yield f"{where}.resolvers: has no effect on the pods of a Service; remove it"


def _names_are_unique(document: Document) -> Iterator[str]:
    for pattern in ("listener", "pool.*.backend", "admin.tokens"):
        for option_path, items in paths.find(document, pattern):
            index_by_name: dict[str, int] = {}
            for index, item in enumerate(_as_list(items)):
                name = _as_table(item).get("name")
                if not isinstance(name, str):
                    continue
                if name in index_by_name:
                    where = paths.show(option_path, index, "name")
                    first_path = (*option_path, index_by_name[name])
                    yield f'{where} = "{name}": {paths.show(first_path)} already has that name'
                index_by_name.setdefault(name, index)


def _named_pools_exist(document: Document) -> Iterator[str]:
    pools = [str(name) for name in _as_table(document.get("pool"))]
    for pattern in ("listener.*.pool", "listener.*.routes.*.pool", "listener.*.routes.*.auth.pool"):
        for option_path, name in paths.find(document, pattern):
            if isinstance(name, str) and name not in pools:
                yield f'{paths.show(option_path)} = "{name}": {_no_such_pool(name, pools)}'


def _no_such_pool(name: str, pools: list[str]) -> str:
    similar_name = nearest(name, pools)
    hint = f'did you mean "{similar_name}"?' if similar_name else f"define it as [pool.{name}]"
    return f"there is no such pool; {hint}"


def _check_splits(document: Document) -> Iterator[str]:
    """Check that the pools of each split exist, and that they have the same sticky rules."""
    pools = _as_table(document.get("pool"))
    for option_path, split in (
        match for option in SPLIT_OPTIONS for match in paths.find(document, f"listener.*.{option}")
    ):
        rules_by_pool = {
            name: _describe_sticky_rules(pools[name]) for name in _as_table(split) if name in pools
        }
        first_pool = next(iter(rules_by_pool), "")
        for name in _as_table(split):
            if name not in rules_by_pool:
                yield f"{paths.show(option_path, name)}: {_no_such_pool(name, [*pools])}"
            elif rules_by_pool[name] != rules_by_pool[first_pool]:
                yield (
                    f"{paths.show(option_path, name)}: expected the same `sticky` rules as in pool"
                    f" {first_pool} ({rules_by_pool[first_pool]}), but found {rules_by_pool[name]};"
                    " otherwise sessions would not stay with their pool"
                )


def _check_shared_sessions(document: Document) -> Iterator[str]:
    """Check each `sessions_of`, by which a pool shares the sticky sessions of another pool.

    That other pool is called the owner of the sessions.
    """
    pools = _as_table(document.get("pool"))
    splits = (
        split
        for option in SPLIT_OPTIONS
        for _, split in paths.find(document, f"listener.*.{option}")
    )
    pools_in_splits = {name for split in splits for name in _as_table(split)}
    for option_path, owner in paths.find(document, "pool.*.sessions_of"):
        # `option_path` is ("pool", NAME, "sessions_of"), so item 1 is the pool that has the option.
        if not isinstance(owner, str):
            continue
        where = f"{paths.show(option_path)} = {show_value(owner)}"
        if owner not in pools:
            yield f"{where}: {_no_such_pool(owner, [*pools])}"
        elif in_split := pools_in_splits & {owner, str(option_path[1])}:
            yield f"{where}: pool {min(in_split)} is in a `split`, so it cannot share its sessions"
        elif fault := _why_sessions_cannot_be_shared(
            pools[str(option_path[1])], _as_table(pools[owner])
        ):
            yield f"{where}: {fault}"


def _why_sessions_cannot_be_shared(pool: Document, owner: Document) -> str:
    """Return why `pool` cannot share the sessions of the pool `owner`; empty if it can."""
    if "sessions_of" in owner:
        return "expected a pool without `sessions_of`; let all the others name the same one"
    pool_rules = _describe_sticky_rules(pool)
    owner_rules = _describe_sticky_rules(owner)
    pool_key_options = _key_options_by_source(pool)
    owner_key_options = _key_options_by_source(owner)
    if not (common_sources := pool_key_options.keys() & owner_key_options.keys()):
        return (
            "expected a `sticky` rule with the same `by` and `name` in both pools, but this one"
            f" has {pool_rules} and that one has {owner_rules}"
        )
    if differing := [
        source for source in common_sources if pool_key_options[source] != owner_key_options[source]
    ]:
        return (
            f"expected the same `shared` and `ignore_case`, or prefixes, for {min(differing)} in"
            f" both pools, but this one has {pool_rules} and that one has {owner_rules}"
        )
    if ("discover" in pool) != ("discover" in owner):
        return "expected `discover` in both pools or in neither, so that backends get equal names"
    # No session is pinned to a backend with `sticky = false`, so it need not be in both pools.
    pool_backends, owner_backends = (
        {
            str(backend.get("name"))
            for backend in map(_as_table, _as_list(table.get("backend")))
            if backend.get("sticky", 1)
        }
        for table in (pool, owner)
    )
    if pool_backends != owner_backends:
        return (
            "expected the same backend names in both pools, but only one has"
            f" {min(pool_backends ^ owner_backends)}; give each machine the same name in both"
        )
    return ""


def _check_pool_or_split(document: Document) -> Iterator[str]:
    for pattern in ("listener.*", "listener.*.sni.*"):
        for option_path, table in paths.find(document, pattern):
            targets = _as_table(table).keys() & {"pool", "split"}
            if len(targets) > 1:
                yield (
                    f"{paths.show(option_path)}: has both `pool` and `split`; expected one of them"
                )
            elif not targets and "sni" in option_path:
                yield f"{paths.show(option_path, 'pool')}: required, unless there is a `split`"


def _describe_sticky_rules(pool: object) -> str:
    """Describe a pool's sticky rules as comparable text, such as `app-cookie SID, source-ip`."""
    described = []
    for rule in map(_as_table, _as_list(_as_table(pool).get("sticky"))):
        regex = f" with regex '{rule['regex']}'" if "regex" in rule else ""
        learn = " with `learn`" if "learn" in rule else ""
        claim = f" with jwt_claim '{rule['jwt_claim']}'" if "jwt_claim" in rule else ""
        source = _describe_key_source(rule)
        described.append(source + claim + regex + learn + _describe_key_options(rule))
    return ", ".join(described) or "none"


def _describe_key_source(rule: Document) -> str:
    """Describe where a sticky rule finds its key, such as `app-cookie SID`."""
    # The name of the pool and the index of the rule make no difference to the schema.
    if (by := _parsed_value(("pool", "any", "sticky", 0, "by"), rule.get("by"))) is None:
        return str(rule.get("by"))
    kind = KINDS[by]
    name = str(rule.get("name") or kind.default_name or "")
    return f"{by} {name if kind.is_case_sensitive else name.lower()}".strip()


def _describe_key_options(rule: Document) -> str:
    """Describe the options that affect a rule's keys, such as ` (shared)`.

    Two rules can use the same pins only if these options are equal.
    """
    options = [option for option in ("shared", "ignore_case") if rule.get(option)]
    for option, address_bits in (("ipv4_prefix", 32), ("ipv6_prefix", 128)):
        options += (
            [f"{option} {rule[option]}"] if rule.get(option, address_bits) != address_bits else []
        )
    return "".join(f" ({option})" for option in options)


def _key_options_by_source(pool: Document) -> dict[str, str]:
    """Map each key source of a pool's sticky rules to the options that affect its keys."""
    return {
        _describe_key_source(rule): _describe_key_options(rule)
        for rule in map(_as_table, _as_list(pool.get("sticky")))
    }


def _check_routes(document: Document) -> Iterator[str]:
    """Check each listener's routes, and find those that an earlier route shadows."""
    for option_path, listener in paths.find(document, "listener.*"):
        listener = _as_table(listener)
        routes = _as_list(listener.get("routes"))
        if listener.get("ingress") is True:
            yield from _check_ingress_listener(option_path, listener, document)
        elif (
            not (routes or listener.keys() & {"pool", "split"})
            and listener.get("protocol") != "forward"
        ):
            alternative = "split" if listener.get("protocol") in ("tcp", "udp") else "routes"
            yield (
                f"{paths.show(option_path, 'pool')}: required, unless the listener has"
                f" `{alternative}`"
            )

        # The first route with each combination of host, path and further conditions.
        first_by_conditions: dict[tuple[object, ...], OptionPath] = {}
        # The routes that match every request below their (host, path).
        catch_all_routes: dict[tuple[str, str], OptionPath] = {}
        for index, route in enumerate(map(_as_table, routes)):
            route_path = (*option_path, "routes", index)
            yield from _check_route(route_path, route)

            # Normalise host and path, so that different spellings of them compare equal.
            raw_host = route.get("host", "")
            path = str(route.get("path", ""))
            host = str(_parsed_value((*route_path, "host"), raw_host) or raw_host).lower()
            if not (route.get("exact") or is_pattern(path)):
                path = path.rstrip("/")
            # These are a route's conditions other than its host and path.
            conditions = [repr(route.get(key)) for key in FURTHER_CONDITIONS]
            winning_route = first_by_conditions.setdefault(
                (host, path, bool(route.get("exact")), *conditions), route_path
            )
            if winning_route == route_path and listener.get("first_route_wins") is True:
                # The routes are tried in the order of the file, so an earlier route for a prefix of
                # this path shadows this route too.
                covering_routes = (
                    catch_all_routes[prefix]
                    for prefix in _covering_prefixes(host, path)
                    if prefix in catch_all_routes
                )
                winning_route = min(covering_routes, default=route_path)
                if _matches_whole_prefix(route):
                    catch_all_routes.setdefault((host, path), route_path)
            if winning_route != route_path:
                yield (
                    f"{paths.show(route_path)}: is never used, because {paths.show(winning_route)} "
                    "matches its requests first"
                )


def _check_ingress_listener(
    option_path: OptionPath, listener: Document, document: Document
) -> Iterator[str]:
    where = paths.show(option_path, "ingress")
    if "ingress_class" not in _as_table(document.get("kubernetes")):
        yield f'{where}: requires `ingress_class` in [kubernetes], such as "nginx"'
    if listener.get("routes") and listener.get("first_route_wins") is not True:
        yield f"{where}: together with `routes`, it requires `first_route_wins = true`"


def _check_kubernetes(document: Document) -> Iterator[str]:
    table = _as_table(document.get("kubernetes"))
    if "ingress_class" in table and "data_dir" not in _as_table(document.get("node")):
        yield (
            "kubernetes.ingress_class: requires `node.data_dir`, where the node keeps certificates,"
            " and a copy of the objects for when the API server is away"
        )
    for option in (
        *("namespaces", "allow_snippets", "shared_hosts", "default_certificate"),
        *("config_map", "status_service", "status_addresses", "gateway_controller"),
    ):
        if option in table and "ingress_class" not in table:
            yield f"kubernetes.{option}: has no effect without `ingress_class`; remove it"
    for option in ("gateway", "gateway_service", "gateway_ports", "gateways_per_namespace"):
        if option in table and "gateway_controller" not in table:
            yield f"kubernetes.{option}: has no effect without `gateway_controller`; remove it"
    if "status_service" in table and "status_addresses" in table:
        yield "kubernetes: has both `status_service` and `status_addresses`; expected one of them"
    if "api" in table and "token_file" not in table:
        # Otherwise the pod's own token would be sent to another server.
        yield "kubernetes.token_file: required together with `api`"
    yield from _refuse_empty_lists(("kubernetes",), table, ("namespaces",))


def _matches_whole_prefix(route: Mapping[str, Any]) -> bool:
    """Return whether a route matches every request below its host and path."""
    # A `redirect` acts like a condition: a request that is already at its target can go on to the
    # next route.
    is_unconditional = "redirect" not in route and route.keys().isdisjoint(FURTHER_CONDITIONS)
    return is_unconditional and not (route.get("exact") or "*" in str(route.get("path", "")))


def _covering_prefixes(host: str, path: str) -> Iterator[tuple[str, str]]:
    """Yield each (host, path prefix) that covers a route: `/a` gives the prefixes "" and `/a`.

    Each prefix comes with the route's host, and with "" for any host. A path pattern ignores case,
    so only the empty prefix covers it.
    """
    text = f"{path}/"
    for end, character in enumerate(text):
        if character == "/" and not (end and is_pattern(path)):
            yield from ((host, text[:end]), ("", text[:end]))


def _check_route(option_path: OptionPath, route: Mapping[str, Any]) -> Iterator[str]:
    """Check that the options of one route fit together."""
    actions = [f"`{key}`" for key in ACTIONS if key in route]
    # A route has exactly one action, except that `files` may be combined with a pool or a split.
    if len(actions) != 1 and actions not in (["`pool`", "`files`"], ["`split`", "`files`"]):
        expected = f"expected one of {', '.join(f'`{key}`' for key in ACTIONS)}"
        yield f"{paths.show(option_path)}: {expected}, but found {' and '.join(actions) or 'none'}"
    yield from _refuse_empty_lists(option_path, route, ("from", "method"))

    # Options that depend on other options.
    if route.get("map_locations") is False and "strip_prefix" not in route:
        yield f"{paths.show(option_path, 'map_locations')}: `false` requires `strip_prefix`"
    # The schema declares for each option which others it `requires`; one of these is enough.
    for option, declared in declarations(RouteSettings).items():
        if (
            option in route
            and (required_options := declared.requires)
            and route.keys().isdisjoint(required_options)
        ):
            expected = " or ".join(f"`{other}`" for other in required_options if other != "split")
            yield f"{paths.show(option_path, option)}: requires {expected}"
    if "status_page" in route and route.keys().isdisjoint(("users_file", "auth", "from")):
        where = paths.show(option_path, "status_page")
        yield f"{where}: would be public; restrict it with `users_file`, `auth` or `from`"
    if "status_page" in route and "path_regex" in route:
        yield f"{paths.show(option_path, 'status_page')}: requires `path` in place of `path_regex`"
    for option in ("fallback", "listing"):
        if option in route and route.keys() & POOL_SPLIT_OR_FILES != {"files"}:
            yield f"{paths.show(option_path, option)}: requires `files`, and a route without `pool`"

    yield from _check_capture_placeholders(option_path, route)
    yield from _no_plain_and_regex_together(option_path, route)
    for option in ("unless", "also"):
        for index, other in enumerate(_as_list(route.get(option))):
            yield from _no_plain_and_regex_together((*option_path, option, index), _as_table(other))

    answer = _as_table(route.get("answer"))
    if answer.get("status") == HTTPStatus.NO_CONTENT and "text" in answer:
        yield f"{paths.show(option_path, 'answer', 'text')}: a 204 response has no body; remove it"
    limit = _as_table(route.get("limit"))
    if (limit.get("by") == "header") != ("name" in limit):
        where = paths.show(option_path, "limit", "name")
        yield f'{where}: required with `by = "header"`, and not allowed otherwise'
    yield from _check_login(option_path, route)
    if _as_table(route.get("cors")).get("origins") == []:
        yield f'{paths.show(option_path, "cors", "origins")}: is empty; expected an origin, or "*"'

    prefix = route.get("strip_prefix")
    path = str(route.get("path", ""))
    if isinstance(prefix, str) and route.keys() & POOL_SPLIT_OR_FILES:
        # The prefix must consist of whole segments of the path, before its first `*`.
        fixed_path_start = f"{path.partition('*')[0].rstrip('/')}/"
        if not fixed_path_start.startswith(prefix.rstrip("/") + "/"):
            where = f'{paths.show(option_path, "strip_prefix")} = "{prefix}"'
            yield f'{where}: expected the beginning of `path`, which is "{path}"'


def _no_plain_and_regex_together(
    option_path: OptionPath, table: Mapping[str, Any]
) -> Iterator[str]:
    """Check that a condition has not both `host` and `host_regex`, and likewise for `path`."""
    for option in ("host", "path"):
        if option in table and f"{option}_regex" in table:
            where = paths.show(option_path, f"{option}_regex")
            yield f"{where}: cannot be combined with `{option}`; move one of them to `also`"


def _check_capture_placeholders(option_path: OptionPath, route: Mapping[str, Any]) -> Iterator[str]:
    """Check that placeholders such as `{1}` refer to a `*` or a group in the path."""
    capture_count = 0 if route.get("exact") else str(route.get("path", "")).count("*")
    captures_text = f"`path` has {capture_count or 'no'} `*`"
    if "path_regex" in route:
        try:
            capture_count = path_expression_of(str(route["path_regex"])).groups
        except ExpressionError:
            return  # The schema reports that.
        captures_text = (
            f"`path_regex` has {capture_count or 'no'} group{'s' * (capture_count != 1)}"
        )
    for option in ("redirect", "rewrite"):
        placeholder_numbers = [
            int(digit) for digit in re.findall(r"\{([1-9])\}", str(route.get(option, "")))
        ]
        if placeholder_numbers and max(placeholder_numbers) > capture_count:
            where = paths.show(option_path, option)
            yield f"{where}: uses {{{max(placeholder_numbers)}}}, but {captures_text}"
    if "rewrite" in route and ("strip_prefix" in route or not route.keys() & POOL_SPLIT_OR_FILES):
        where = paths.show(option_path, "rewrite")
        yield f"{where}: requires `pool` or `files`, and cannot be combined with `strip_prefix`"


def _refuse_empty_lists(
    option_path: OptionPath, table: Mapping[str, Any], options: Iterable[str]
) -> Iterator[str]:
    """Refuse an empty list in each of `options`; to match everything, the option is left out."""
    for option in options:
        if table.get(option) == []:
            yield f"{paths.show(option_path, option)}: is empty; to match everything, remove it"


def _check_login(option_path: OptionPath, route: Mapping[str, Any]) -> Iterator[str]:
    """Check a route's authentication, by `users_file` or by an external service (`auth`)."""
    logins = [f"`{key}`" for key in ("users_file", "auth") if key in route]
    if len(logins) > 1:
        yield (
            f"{paths.show(option_path)}: has both {' and '.join(logins)}; expected only one of them"
        )
    if logins and "refuse" in route:
        yield f"{paths.show(option_path)}: {logins[0]} has no effect with `refuse`; remove it"
    for name, value in _as_table(_as_table(route.get("headers")).get("set_request")).items():
        if USER in str(value) and "users_file" not in route:
            where = paths.show(option_path, "headers", "set_request", name)
            yield f"{where}: uses {USER}, which requires `users_file` in the route"


def _check_status_pages(document: Document) -> Iterator[str]:
    """Check the address of the admin API, from which status pages are fetched."""
    bind = str(_as_table(document.get("admin")).get("bind", ADMIN_ADDRESS))
    if bind.startswith(("unix:", "/")) or bind.endswith(":0"):
        for option_path, _ in paths.find(document, "listener.*.routes.*.status_page"):
            yield (
                f"{paths.show(option_path)}: "
                "requires an IP address and a fixed port in `admin.bind`"
            )


def _something_listens(document: Document) -> Iterator[str]:
    if not document.get("listener") and "cluster" not in document:
        yield "listener: missing; a node without [cluster] needs at least one [[listener]]"


def _check_hash_by(document: Document) -> Iterator[str]:
    for option_path, pool in paths.find(document, "pool.*"):
        options = _as_table(pool)
        if "hash_by" in options and (
            options.get("balance") != "rendezvous" or options.get("sticky")
        ):
            where = paths.show(option_path, "hash_by")
            yield f'{where}: requires `balance = "rendezvous"`, and a pool without `sticky` rules'


def _check_sticky_rules(document: Document) -> Iterator[str]:
    for option_path, rules in paths.find(document, "pool.*.sticky"):
        # The index of the first rule with each `by` and `name`, and any `jwt_claim` and `regex`.
        index_by_signature: dict[tuple[str, ...], int] = {}
        for index, rule in enumerate(map(_as_table, _as_list(rules))):
            rule_path = (*option_path, index)
            yield from _check_sticky_name(rule_path, rule.get("by"), rule.get("name"))
            yield from _check_sticky_max_age(rule_path, rule)
            yield from _check_sticky_key(rule_path, rule, [*map(_as_table, rules[:index])])
            if "domain" in rule and str(rule.get("name")).lower().startswith("__host-"):
                where = paths.show(rule_path, "domain")
                yield f"{where}: browsers reject a `__Host-` cookie that has a domain; remove it"
            if rule.get("path", "/") != "/" and str(rule.get("name")).lower().startswith("__host-"):
                where = paths.show(rule_path, "path")
                yield f"{where}: browsers reject a `__Host-` cookie with another path than /"
            if rule.get("partitioned") and rule.get("same_site") != "none":
                where = paths.show(rule_path, "partitioned")
                yield f'{where}: requires `same_site = "none"`'

            signature: tuple[str, ...] = (str(rule.get("by")), str(rule.get("name")))
            # Rules may differ in these options alone, but an earlier one without them shadows all.
            for option in ("jwt_claim", "regex"):
                if option in rule and signature not in index_by_signature:
                    signature += (option, str(rule[option]))
            if signature in index_by_signature:
                first_rule = paths.show(option_path, index_by_signature[signature])
                yield (
                    f"{paths.show(rule_path)}: is never used: {first_rule} has the same `by` and"
                    " `name`"
                )
            index_by_signature.setdefault(signature, index)


def _check_old_proxies(document: Document) -> Iterator[str]:
    """Check each `old_proxy` against the sticky rules of its pool.

    That table describes the proxy which meshlb replaces, so that clients keep their backends. Its
    `cookie` is that proxy's sticky cookie, and its `hash` is that proxy's way of hashing.
    """
    for option_path, pool in paths.find(document, "pool.*"):
        if not isinstance(old_proxy := _as_table(pool).get("old_proxy"), Mapping):
            continue
        where = paths.show(option_path, "old_proxy")
        cookie_name = old_proxy.get("cookie")
        rules = _describe_sticky_rules(pool).split(", ")
        if cookie_name is None and "hash" not in old_proxy:
            if "key_length" in old_proxy:
                continue  # This option only concerns a stick table that is loaded from HAProxy.
            yield f"{where}: expected `cookie` or `hash`, or `key_length`"
        if (
            old_proxy.get("hash_of", "address") != "address"
            and old_proxy.get("hash") != "nginx-consistent"
        ):
            yield f'{where}.hash_of: only for `hash = "nginx-consistent"`; remove it'
        if old_proxy.get("hash_of") == "key":
            if all(rule.startswith(("none", "cookie ")) for rule in rules):
                yield f"{where}.hash_of: requires a rule in `sticky` that finds this key"
        elif "hash" in old_proxy and not any(rule.startswith("source-ip") for rule in rules):
            yield f'{where}.hash: requires `{{ by = "source-ip" }}` in `sticky`'

        # `part` says which part of the old cookie names the server. If that is only a prefix or a
        # suffix, the cookie is the application's own.
        if cookie_name is not None and old_proxy.get("part") in ("prefix", "suffix"):
            if f"app-cookie {cookie_name}" not in rules:
                yield f"{where}.cookie: requires an `app-cookie` rule with this name in `sticky`"
        elif cookie_name is not None and not any(rule.startswith("cookie ") for rule in rules):
            yield f'{where}.cookie: requires `{{ by = "cookie" }}` in `sticky`, or another `part`'
        if f"cookie {cookie_name}" in rules:
            yield f"{where}.cookie: meshlb's cookie would replace it; rename that one in `sticky`"
        if not (old_proxy.get("server") or _as_table(pool).get("backend")):
            yield f"{where}.server: required in a pool that lists no backends"


def _check_sticky_name(option_path: OptionPath, by: object, name: object) -> Iterator[str]:
    """Check that a sticky rule's `name` suits its kind of key, which the option `by` selects."""
    where = paths.show(option_path, "name")
    kind = KINDS.get(str(by))
    if kind is None:
        return  # The schema reports an unknown `by`.
    if name is None:
        if kind.default_name is None:
            yield f"{where}: required when `by` is {by}: the name to look for"
    elif kind.name_syntax is None:
        yield f'{where}: not used with `by = "{by}"`; remove it'
    elif not kind.name_syntax.is_valid(str(name)):
        yield f"{where} = {show_value(name)}: expected {kind.name_syntax.expected}"


def _check_sticky_key(
    option_path: OptionPath, rule: Document, earlier_rules: list[Document]
) -> Iterator[str]:
    """Check that a sticky rule's options suit its kind of key, and the rules before it."""
    by = rule.get("by")
    where = paths.show(option_path)
    for option in rule:
        # `kinds_with` returns the values of `by` to which an option is limited, if any.
        if (kinds := kinds_with(option)) and by not in kinds:
            allowed = " or ".join(f'`by = "{allowed_by}"`' for allowed_by in kinds)
            yield f"{where}.{option}: only for {allowed}; remove it"
    kind = KINDS.get(str(by))
    if rule.get("ignore_case") and kind is not None and not kind.is_text:
        yield f'{where}.ignore_case: has no effect with `by = "{by}"`; remove it'

    if any(
        _describe_key_source(other) == _describe_key_source(rule)
        and _describe_key_options(other) != _describe_key_options(rule)
        for other in earlier_rules
    ):
        yield (
            f"{where}: expected the same `shared` and `ignore_case` as in the earlier rule for"
            f" {_describe_key_source(rule)}, because both use the same pins"
        )
    # With `learn`, a rule records the session ids that backends issue.
    if "learn" in rule and any(other.get("by") == "cookie" for other in earlier_rules):
        yield (
            f"{where}.learn: the `cookie` rule before it would keep each client at one backend,"
            " whichever has issued its ids; put this rule first"
        )

    if "jwt_claim" in rule and "learn" in rule:
        yield f"{where}: has both `jwt_claim` and `learn`; expected one of them"
    # A client's first cookie carries the key that a later rule has found. A forged token would thus
    # earn a valid cookie of its victim's session, and use up that session's rate limit.
    if "jwt_claim" in rule and any(other.get("by") == "cookie" for other in earlier_rules):
        yield (
            f"{where}.jwt_claim: the `cookie` rule before it would give the cookie of a user's"
            " session to anybody who forges that user's token; put this rule first"
        )

    # A `shared` key, such as a chat room's id, sends all of its clients to the same backend.
    if not rule.get("shared"):
        for option in sorted(rule.keys() & {"save_time", "finish_time"}):
            yield f"{where}.{option}: has no effect without `shared = true`; set that, or remove it"
        return
    if by == "cookie":
        yield (
            f"{where}.shared: each client has its own cookie from meshlb; set `shared` on a rule"
            ' that finds the room, such as `by = "url-path"`'
        )
    elif any(other.get("by") == "cookie" for other in earlier_rules):
        yield (
            f"{where}.shared: the `cookie` rule before it would keep each client at the backend of"
            " its first key; put this rule first"
        )
    if "max_age" in rule:
        yield f"{where}.max_age: would move a `shared` key while its clients use it; remove it"


def _check_sticky_max_age(option_path: OptionPath, rule: Mapping[str, Any]) -> Iterator[str]:
    if "max_age" not in rule:
        return
    kind = KINDS.get(str(rule.get("by")))
    if "ttl" not in rule and ("learn" in rule or (kind is not None and kind.is_issued)):
        return  # The default `ttl` of such a rule is at most its `max_age`.
    max_age_s = _parsed_value((*option_path, "max_age"), rule["max_age"])
    ttl_s = _parsed_value((*option_path, "ttl"), rule.get("ttl", "20m"))
    if max_age_s is not None and ttl_s is not None and max_age_s < ttl_s:
        where = paths.show(option_path, "max_age")
        ttl = rule.get("ttl", "20m, the default")
        yield f'{where} = "{rule["max_age"]}": expected at least `ttl`, which is {ttl}'


def _cluster_has_secrets(document: Document) -> Iterator[str]:
    cluster = document.get("cluster")
    if not isinstance(cluster, Mapping):
        return
    if "secrets" in cluster and "secrets_file" in cluster:
        yield "cluster: has both `secrets` and `secrets_file`; expected one of them"
    elif "secrets_file" not in cluster and not cluster.get("secrets"):
        yield (
            "cluster.secrets: required, or `secrets_file`: members authenticate each other with a "
            "shared secret; `meshlb keygen` makes one"
        )
    if len(_as_list(cluster.get("secrets"))) > SECRETS_MAX:
        yield f"cluster.secrets: too many secrets; expected at most {SECRETS_MAX}"


def _webhook_has_one_url(document: Document) -> Iterator[str]:
    webhook = document.get("webhook")
    if isinstance(webhook, Mapping) and ("url" in webhook) == ("url_file" in webhook):
        yield "webhook: expected exactly one of `url` and `url_file`"


def _cluster_can_be_reached(document: Document) -> Iterator[str]:
    """Check that the address which other members are given is not a wildcard."""
    cluster = _as_table(document.get("cluster"))
    for key in ("bind", "advertise"):
        address = _parsed_value(("cluster", key), cluster.get(key))
        if isinstance(address, Address) and ipaddress.ip_address(address.host).is_unspecified:
            if key == "advertise":
                yield f'cluster.advertise = "{address}": expected an address that members can reach'
            elif "advertise" not in cluster:
                yield f'cluster.advertise: required, because `bind` = "{address}" is a wildcard'


def _exposed_ports_need_credentials(document: Document) -> Iterator[str]:
    """Check that an admin or Redis port on a non-loopback address has a token or a password.

    Also refuse an empty `from` of the Redis port.
    """
    for table_name, credential_option, reason in (
        ("admin", "token_file", "is neither loopback nor a Unix socket"),
        ("redis", "password_file", "is not loopback"),
    ):
        table = _as_table(document.get(table_name))
        if table_name != "admin":
            yield from _refuse_empty_lists((table_name,), table, ("from",))
        address = _parsed_value((table_name, "bind"), table.get("bind"))
        if not isinstance(address, Address) or credential_option in table:
            continue
        if not ipaddress.ip_address(address.host).is_loopback:
            yield (
                f'{table_name}.{credential_option}: required, because `bind` = "{address}" {reason}'
            )


def _check_admin_tokens(document: Document) -> Iterator[str]:
    admin = _as_table(document.get("admin"))
    if admin.get("tokens") and "token_file" not in admin:
        yield "admin.token_file: required together with `tokens`"


def _check_dns(document: Document) -> Iterator[str]:
    """Check `[dns]`, with which the nodes answer for names that a parent zone delegates."""
    table = _as_table(document.get("dns"))
    for option in ("names", "nameservers"):
        if table.get(option) == []:
            yield f"dns.{option}: is empty; expected at least one name"
    if table and not table.get("addresses") and "cluster" not in document:
        yield "dns.addresses: required without [cluster]: this node's addresses for clients"
    delegated_names = [
        _parsed_value(("dns", "names", 0), raw) for raw in _as_list(table.get("names"))
    ]
    for index, raw in enumerate(_as_list(table.get("nameservers"))):
        option_path: OptionPath = ("dns", "nameservers", index)
        server = str(_parsed_value(option_path, raw))
        enclosing_name = next(
            (name for name in delegated_names if name and f".{server}".endswith(f".{name}")), None
        )
        if enclosing_name is not None:
            yield (
                f'{paths.show(option_path)} = "{raw}": expected a name outside of '
                f'"{enclosing_name}", '
                "because the parent zone must hold the name server's address"
            )


def _check_floating_addresses(document: Document) -> Iterator[str]:
    """Check that no floating address is listed twice, or bound by anything but a listener.

    A floating address is a virtual IP that moves between the nodes.
    """
    floating = set()
    for option_path, listed in paths.find(document, "cluster.addresses"):
        for index, raw in enumerate(_as_list(listed)):
            item_path = (*option_path, index)
            address = str(getattr(_parsed_value(item_path, raw), "ip", raw))
            if address in floating:
                yield f'{paths.show(item_path)} = "{raw}": {address} is listed twice'
            floating.add(address)
    for pattern in BIND_OPTIONS:
        for option_path, bind in paths.find(document, pattern):
            address = _parsed_value(option_path, bind)
            is_floating = isinstance(address, Address) and address.host in floating
            if is_floating and option_path[0] != "listener":
                yield (
                    f'{paths.show(option_path)} = "{bind}": is a floating address, '
                    "which can move to another node; expected a permanent address of this machine"
                )


def _addresses_are_unique(document: Document) -> Iterator[str]:
    bound = BoundAddresses[tuple[OptionPath, str]]()
    # The admin API has a default address, which can collide too.
    admin_with_default = {"admin": {"bind": str(ADMIN_ADDRESS), **_as_table(document.get("admin"))}}
    for pattern in BIND_OPTIONS:
        for option_path, raw in paths.find({**document, **admin_with_default}, pattern):
            address = _parsed_value(option_path, raw)
            if not isinstance(address, Address) or address.port == 0:
                # With port 0, the kernel chooses a free port.
                continue
            transports = _transports(document, option_path)
            for other_address, (other_option_path, other_transports) in bound.meeting(address):
                if set(transports) & set(other_transports):
                    yield (
                        f'{paths.show(option_path)} = "{address}": '
                        f"{paths.show(other_option_path)} is already "
                        f'bound to "{other_address}"'
                    )
                    break
            bound.add(address, (option_path, transports))


def _transports(document: Document, option_path: OptionPath) -> str:
    """Return the transports that an option binds: "t" for TCP, "u" for UDP, "tu" for both."""
    if option_path[0] in ("cluster", "dns"):
        return "tu"
    if option_path[0] in ("admin", "redis"):
        return "t"
    listener = _as_table(document["listener"][option_path[1]])
    return "u" if listener.get("protocol") == "udp" else "t"


def _listeners_admit_somebody(document: Document) -> Iterator[str]:
    """Refuse an empty `from` of a listener."""
    for option_path, listener in paths.find(document, "listener.*"):
        yield from _refuse_empty_lists(option_path, _as_table(listener), ("from",))


def _check_forward_proxies(document: Document) -> Iterator[str]:
    for option_path, listener in paths.find(document, "listener.*"):
        listener = _as_table(listener)
        if listener.get("protocol") != "forward":
            continue
        yield from _check_forward_access(option_path, listener)
        if not (listener.get("allow") or listener.get("access")):
            where = paths.show(option_path, "allow")
            yield f'{where}: required: the allowed destinations, such as ["*.control.example:443"]'
        if "parent_credentials_file" in listener and "parent" not in listener:
            yield f"{paths.show(option_path, 'parent_credentials_file')}: requires `parent`"
        if "parent" in listener and "parents" in listener:
            yield f"{paths.show(option_path, 'parent')}: not together with `parents`; move it there"
        for subpath, parent in paths.find(listener, "parents.*"):
            if fault := _parent_proxy_fault(_as_table(parent), _as_table(document.get("pool"))):
                yield f"{paths.show((*option_path, *subpath))}: {fault}"


def _parent_proxy_fault(parent: Document, pools: Document) -> str:
    """Return the fault of one parent (upstream) proxy of a forward proxy; empty if it has none."""
    if ("url" in parent) == ("pool" in parent):
        return "expected either `url` or `pool`"
    if not isinstance(name := parent.get("pool"), str):
        return ""
    if name not in pools:
        return f'there is no pool "{name}"'
    pool = _as_table(pools[name])
    if pool.get("protocol") == "h2":
        return f"parents are asked in HTTP/1.1; remove pool.{name}.protocol"
    if _as_table(pool.get("tls")).get("use_request_host"):
        return f"a parent has its own name; remove pool.{name}.tls.use_request_host"
    if any(by != "source-ip" for _, by in paths.find(pool, "sticky.*.by")):
        return f'only `by = "source-ip"` keeps a client at a parent; change pool.{name}.sticky'
    if any(shared for _, shared in paths.find(pool, "sticky.*.shared")):
        return f"connections to a parent do not follow a pin; remove `shared` in pool.{name}.sticky"
    return ""


def _check_forward_access(option_path: OptionPath, listener: Mapping[str, Any]) -> Iterator[str]:
    """Check the access rules and the request limit of a forward proxy."""
    has_users = "users_file" in listener
    if _as_table(listener.get("request_limit")).get("by") == "user" and not has_users:
        yield f'{paths.show(option_path, "request_limit")}: `by = "user"` requires `users_file`'
    for subpath, rule in paths.find(listener, "access.*"):
        keys = _as_table(rule).keys()
        if len(keys & {"allow", "deny"}) != 1:
            yield f"{paths.show((*option_path, *subpath))}: expected either `allow` or `deny`"
        elif "deny" in keys:
            for key in sorted(keys & {"private", "anonymous"}):
                yield f"{paths.show((*option_path, *subpath), key)}: requires `allow`"
    for pattern in ("access.*", "access.*.unless.*", "access.*.also.*"):
        for subpath, table in paths.find(listener, pattern):
            for key, value in _as_table(table).items():
                where = paths.show((*option_path, *subpath), key)
                # Removing the last user from a rule must not open it to everybody.
                if value == [] and key not in ("not_from", "unless", "also"):
                    yield f"{where}: expected at least one entry; add one, or remove the rule"
                elif key == "users" and not has_users:
                    yield f"{where}: requires `users_file` in the listener"


def _pools_reached_by_tcp(document: Document) -> frozenset[str]:
    """Return the names of the pools that any listener other than a UDP one uses."""
    return frozenset(
        name
        for _, listener in paths.find(document, "listener.*")
        if _as_table(listener).get("protocol") != "udp"
        for name in _pools_of(listener)
    )


def pools_reached_only_by_udp(document: Document) -> frozenset[str]:
    """Return the names of the pools that UDP listeners use, and no other listener."""
    listeners = paths.find(document, "listener.*")
    used = frozenset(name for _, listener in listeners for name in _pools_of(listener))
    return used - _pools_reached_by_tcp(document)


def _pools_of(listener: Any) -> frozenset[str]:
    """Return the names of all pools that a listener refers to."""
    splits = (
        _as_table(split) for option in SPLIT_OPTIONS for _, split in paths.find(listener, option)
    )
    return frozenset(
        str(name)
        for pattern in (
            "pool",
            "sni.*.pool",
            "routes.*.pool",
            "routes.*.auth.pool",
            "parents.*.pool",
        )
        for _, name in paths.find(listener, pattern)
    ).union(*splits)


def _check_pools_of_udp_listeners(document: Document) -> Iterator[str]:
    """Check that the pools of UDP listeners have backends, rules and health checks for UDP."""
    reached_by_tcp = _pools_reached_by_tcp(document)
    listener_and_pool_pairs = (
        (option_path, name)
        for option_path, listener in paths.find(document, "listener.*")
        if _as_table(listener).get("protocol") == "udp"
        for name in sorted(_pools_of(listener))
    )
    for option_path, name in listener_and_pool_pairs:
        pool = _as_table(_as_table(document.get("pool")).get(str(name)))
        health = _as_table(pool.get("health"))
        for subpath, address in paths.find(pool, "backend.*.address"):
            if str(address).startswith("unix:"):
                where = paths.show(("pool", str(name), *subpath))
                yield (
                    f"{where}: {paths.show(option_path)} uses UDP, which cannot go to a Unix socket"
                )
        for subpath, rule in paths.find(pool, "sticky.*"):
            if _as_table(rule).get("shared") and rule.get("by") == "source-ip":
                where = paths.show(("pool", str(name), *subpath), "shared")
                yield (
                    f"{where}: the UDP flows of {paths.show(option_path)} cannot use it; remove it"
                )
        if str(name) in reached_by_tcp:
            continue  # The backends serve TCP too, so a probe by TCP is sufficient.
        if pool.get("health") is False:
            continue
        if pool and "path" not in health and health.get("protocol") not in ("tcp", "udp"):
            yield (
                f'pool.{name}.health.protocol: expected "udp", "tcp", or a `path`, because '
                f'{paths.show(option_path)} uses UDP; set "tcp" only if its backends accept TCP too'
            )


def _check_rules_without_failover(document: Document) -> Iterator[str]:
    """Refuse `failover = false` in a sticky rule whose pins something else would move."""
    pools = _as_table(document.get("pool"))
    for option_path, rule in paths.find(document, "pool.*.sticky.*"):
        # Without `pools`, the file has `[[pool]]`, which the schema reports.
        if _fails_over(_as_table(rule)) or not pools:
            continue
        where = paths.show(option_path, "failover")
        name = str(option_path[1])  # The path is ("pool", NAME, "sticky", INDEX).
        if obstacle := _why_pins_would_move(document, name, rule):
            yield f"{where} = false: {obstacle}; remove one of them"
        for pool_name in _pools_with_same_sessions(document, name):
            for subpath, other in paths.find(_as_table(pools.get(pool_name)), "sticky.*"):
                other_path = ("pool", pool_name, *subpath)
                is_earlier = pool_name == name and int(subpath[-1]) < int(option_path[-1])
                if _fails_over(_as_table(other)) and _may_move_pins_of(
                    rule, _as_table(other), is_earlier=is_earlier
                ):
                    yield (
                        f"{where} = false: expected the same in {paths.show(other_path)}, which"
                        " would move the same sessions; set it in both rules, or in neither"
                    )


def _fails_over(rule: Document) -> bool:
    return rule.get("failover") is not False


def _why_pins_would_move(document: Document, pool_name: str, rule: Document) -> str:
    """Return which setting cannot keep the clients of `rule` at a failed backend; else empty."""
    pool = _as_table(document["pool"][pool_name])
    if pool.get("close_backups"):
        return f"pool.{pool_name}.close_backups has to move the sessions of backups"
    for option_path, listener in paths.find(document, "listener.*"):
        protocol = _as_table(listener).get("protocol")
        if pool_name not in _pools_of(listener):
            continue
        if protocol == "forward":
            return f"{paths.show(option_path)} tries another parent proxy if one fails"
        if protocol == "udp" and rule.get("by") == "source-ip":
            return f"{paths.show(option_path)} uses this rule for UDP, whose flows always fail over"
    return ""


def _pools_with_same_sessions(document: Document, pool_name: str) -> list[str]:
    """Return a pool, those that are in a split with it, and those that share its sessions."""
    names = {pool_name}
    for option in SPLIT_OPTIONS:
        for _, split in paths.find(document, f"listener.*.{option}"):
            if pool_name in _as_table(split):
                names.update(split)
    owner = _as_table(document["pool"][pool_name]).get("sessions_of", pool_name)
    names.update(
        name
        for name, pool in document["pool"].items()
        if _as_table(pool).get("sessions_of", name) == owner
    )
    return sorted(names)


def _may_move_pins_of(rule: Document, other: Document, *, is_earlier: bool) -> bool:
    """Return whether the sticky rule `other` may decide on the sessions that `rule` has begun."""
    if is_earlier and other.get("by") == "cookie":
        return True  # The client gets a cookie that carries the key of the later rule.
    if rule.get("shared") and other.get("shared"):
        return True  # A room has one key under all shared rules.
    return _describe_key_source(rule) == _describe_key_source(other)


def _check_health_checks(document: Document) -> Iterator[str]:
    body_options = ("expect", "expect_regex", "reject", "reject_regex")
    for option_path, health in paths.find(document, "pool.*.health"):
        health = _as_table(health)
        where = paths.show(option_path)
        for option in (
            "method",
            "headers",
            "body",
            "status",
            "drain_status",
            "standby_path",
            *body_options,
        ):
            if option in health and "path" not in health:
                yield f"{where}.{option}: requires `path`; for TCP and UDP, use `step`"
            elif option in health and option in body_options and health.get("method") == "HEAD":
                yield f"{where}.{option}: a response to HEAD has no body; remove `method`"
        if "proxy_protocol" in health and health.get("protocol") == "udp" and "path" not in health:
            yield f"{where}.proxy_protocol: not possible in a check by UDP; remove it"
        if _drains_always(option_path, health):
            yield f"{where}.drain_status: covers all of `status`, so no backend would get sessions"
        has_body = "path" in health and health.get("method") != "HEAD"
        if "standby_expect" in health and not (has_body or health.get("step")):
            yield f"{where}.standby_expect: requires `step`, or `path` without the method HEAD"
        # The remaining checks concern `step`, a script of what to send and what to expect.
        if not (steps := [_as_table(step) for _, step in paths.find(health, "step.*")]):
            continue
        if "path" in health or health.get("protocol") == "grpc":
            yield f"{where}.step: not possible with `path` or gRPC; remove one of them"
        elif health.get("protocol") == "udp" and not (
            any(key.startswith("send") for key in steps[0])
            and any(key.startswith("expect") for step in steps for key in step)
        ):
            yield f"{where}.step: a check by UDP must send first, and must expect a response"


def _check_pools_without_probes(document: Document) -> Iterator[str]:
    """Refuse the options that need health checks in a pool with `health = false`."""
    for option_path, pool in paths.find(document, "pool.*"):
        if _as_table(pool).get("health") is not False:
            continue
        for pattern in ("close_when_down", "close_backups", "backend.*.health"):
            for option, value in paths.find(pool, pattern):
                if value:
                    yield (
                        f"{paths.show(option_path, *option)}: requires health checks, but the pool"
                        " has `health = false`; remove one of them"
                    )


def _check_proxy_tlvs(document: Document) -> Iterator[str]:
    """Refuse `proxy_tlvs` in a pool where some connections would lack them."""
    for option_path, pool in paths.find(document, "pool.*"):
        if not _as_table(pool).get("proxy_tlvs"):
            continue
        where = paths.show(option_path, "proxy_tlvs")
        pool_version = pool.get("proxy_protocol")
        versions = [
            _as_table(backend).get("proxy_protocol", pool_version)
            for backend in _as_list(pool.get("backend"))
        ]
        if "discover" in pool:
            versions.append(pool_version)
        if any(version != "v2" for version in versions):
            yield f'{where}: requires `proxy_protocol = "v2"` for all backends of the pool'
        for listener_path, listener in paths.find(document, "listener.*"):
            is_http = _as_table(listener).get("protocol", "http") in ("http", "forward")
            if is_http and option_path[-1] in _pools_of(listener):
                yield (
                    f"{where}: only for TCP listeners, but {paths.show(listener_path)} uses the"
                    " pool for HTTP; give that listener its own pool, and use `set_request` there"
                )


def _drains_always(option_path: OptionPath, health: Document) -> bool:
    """Return whether every status that passes the health check also drains the backend."""
    raw_values = (health.get("status", "200-399"), health.get("drain_status"))
    texts = [_parsed_value((*option_path, "status"), raw) for raw in raw_values]
    if not all(texts):
        return False  # There is no `drain_status`, or the schema reports an invalid value.
    passing, draining = (set[int]().union(*status_ranges(text)) for text in texts)
    return passing <= draining


def _check_http2_pools(document: Document) -> Iterator[str]:
    """Check what conflicts with a pool's `protocol = "h2"`, and what requires it."""
    for option_path, pool in paths.find(document, "pool.*"):
        pool = _as_table(pool)
        where = paths.show(option_path)
        if pool.get("protocol") != "h2":
            if _as_table(pool.get("health")).get("protocol") == "grpc":
                yield f'{where}.health.protocol = "grpc": requires `protocol = "h2"`'
            continue
        proxy_protocol_options = (
            *paths.find(pool, "proxy_protocol"),
            *paths.find(pool, "backend.*.proxy_protocol"),
        )
        for option, _ in proxy_protocol_options:
            yield (
                f'{paths.show(option_path, *option)}: not possible with `protocol = "h2"`, '
                "where clients share connections; remove it, and use X-Forwarded-For"
            )
        for listener_path, listener in paths.find(document, "listener.*"):
            listener_protocol = _as_table(listener).get("protocol", "http")
            # `option_path[-1]` is the pool's name. An HTTP listener passes TLS through, without
            # decrypting it, to the pools in its `sni` tables.
            if listener_protocol == "http" and option_path[-1] in _pools_of(
                {"sni": _as_list(_as_table(listener).get("sni"))}
            ):
                yield (
                    f'{where}.protocol = "h2": remove it, as {paths.show(listener_path)} passes'
                    " TLS to it"
                )
            elif listener_protocol != "http" and option_path[-1] in _pools_of(listener):
                yield (
                    f'{where}.protocol = "h2": remove it, because {paths.show(listener_path)} has '
                    f'`protocol = "{listener_protocol}"` and passes bytes on unchanged'
                )


def _witness_has_no_clients(document: Document) -> Iterator[str]:
    """Check that a witness has no ports for clients."""
    if _as_table(document.get("cluster")).get("witness") is not True:
        return
    for option_path in ("listener", "redis", "dns", "cluster.addresses"):
        if any(value for _, value in paths.find(document, option_path)):
            yield (
                f"{option_path}: remove it, because a node with `cluster.witness` serves no clients"
            )


CHECKS: Final[tuple[Callable[[Document], Iterator[str]], ...]] = (
    _cluster_has_secrets,
    _cluster_can_be_reached,
    _webhook_has_one_url,
    _exposed_ports_need_credentials,
    _check_admin_tokens,
    _something_listens,
    _names_are_unique,
    _check_dns,
    _addresses_are_unique,
    _check_floating_addresses,
    _named_pools_exist,
    _check_routes,
    _check_splits,
    _check_pool_or_split,
    _check_status_pages,
    _listeners_admit_somebody,
    _check_forward_proxies,
    _check_pools_of_udp_listeners,
    _pools_have_backends,
    _check_sticky_rules,
    _check_shared_sessions,
    _check_rules_without_failover,
    _check_hash_by,
    _check_old_proxies,
    _check_http2_pools,
    _check_health_checks,
    _check_pools_without_probes,
    _check_proxy_tlvs,
    _check_kubernetes,
    _witness_has_no_clients,
)
