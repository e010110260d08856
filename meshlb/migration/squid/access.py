"""Converts Squid's `http_access` and similar lists into the `access` rules of a listener.

In both proxies the first rule that matches decides. Some ACLs cannot be converted, so a
`RequestSet` has the requests that certainly match and those that possibly do. Only the former are
allowed, and all of the latter are denied.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from meshlb.core.access.destinations import ANY, AllowedDestination
from meshlb.migration.draft import Options, Row
from meshlb.migration.squid.acls import (
    ACCESS_SHAPE,
    IP_ADDRESS_REGEX,
    UNKNOWN_ACL_ADVICE,
    Acls,
    allowed_by_default,
    allows,
)
from meshlb.migration.squid.request_sets import (
    EVERYTHING,
    AclTest,
    RequestSet,
    requests_matching,
)
from meshlb.migration.squid.syntax import SquidFile, SquidLine
from meshlb.migration.squid.users import SquidUsers

OTHER_ACCESS_LISTS: Final = (
    "adapted_http_access",
    "http_access2",
    "miss_access",
    "http_reply_access",
)
"""The lists that a request has to pass after `http_access`."""

_ANY_DESTINATION: Final = ("*:*",)
_REQUESTS_IP_ADDRESS: Final = AclTest("host_regex", (IP_ADDRESS_REGEX,))
"""The test that a request asks for an IP address rather than a host name."""
_IP_ADDRESS_ADVICE: Final = (
    "Squid looked up the name of a requested address, and meshlb does not: this line now also "
    "denies requests for addresses. To allow them, remove its rule with `host_regex`"
)


class AccessRows:
    """Builds the `access` rules of one listener, and collects them in `rows`."""

    def __init__(self, source: SquidFile, acls: Acls, users: SquidUsers) -> None:
        self._source = source
        self._acls = acls
        self._users = users
        self._login_is_required = False
        """Whether an earlier line has asked all clients to log in, so that no later rule may allow
        anonymous ones.
        """
        self.rows: list[Row] = []

    def read(self) -> None:
        """Add the rules for all of Squid's access lists."""
        # A request has to pass these lists too, so their denials go before any rule that allows.
        self._read_other_lists()
        lines = self._source.lines_named("http_access")
        for line in lines:
            self._read_line(line)
        # A last line for `all` leaves no request to Squid's default.
        if lines and lines[-1].words[1:] != ("all",):
            self._allow(
                lines[-1], allowed_by_default(lines), "the opposite of the last line, as in Squid"
            )

    def deny(self, line: SquidLine, requests: RequestSet) -> None:
        """Add rules that deny every request that is possibly in `requests`."""
        for tests in requests.possible:
            if _REQUESTS_IP_ADDRESS in tests:
                self._source.notes.add_for_line(line, _IP_ADDRESS_ADVICE)
            self.rows.append(Row(line.place, _access_rule("deny", tests), line.text))

    def _read_other_lists(self) -> None:
        """Add rules that deny what the `OTHER_ACCESS_LISTS` do not allow."""
        for name in OTHER_ACCESS_LISTS:
            lines = self._source.lines_named(name, shape=ACCESS_SHAPE)
            if not lines:
                continue
            denied = ~self._acls.allowed_by(lines)
            if name == "http_reply_access" and denied.certain != denied.possible:
                # The list is not fully converted, and may test the response. It counts as a lost
                # access rule, and only what it certainly denied gets a rule here.
                advice = "meshlb does not filter responses; its rules apply only to requests"
                self._source.fail_closed(lines[0].place, lines[0].text, advice)
                denied = RequestSet(denied.certain, denied.certain)
            self.deny(lines[0], denied)
            for line in lines:
                self._require_login_if_asked(line)

    def _read_line(self, line: SquidLine) -> None:
        """Add the rules for one `http_access` line, such as `http_access allow office !ads`."""
        acl_names = line.words[1:]
        if not acl_names or line.words[0] not in ("allow", "deny"):
            self._source.notes.add_for_line(
                line, f"expected `allow` or `deny`, and ACLs: {UNKNOWN_ACL_ADVICE}"
            )
        matched = self._acls.all_of(line, acl_names)
        self._require_login_if_asked(line)
        if allows(line):
            self._allow(line, matched, line.text)
        else:
            self.deny(line, matched)
        # The ACL `manager` stands for Squid's own status pages, which meshlb does not have.
        if matched.possible and not matched.certain and "manager" not in acl_names:
            result = "allows nothing" if allows(line) else "denies more than it did"
            self._source.notes.add_for_line(line, f"is not fully converted, so it {result}")

    def _require_login_if_asked(self, line: SquidLine) -> None:
        """Require a login if one of the line's ACLs makes Squid ask for one."""
        acl_names = line.words[1:]
        for index, name in enumerate(acl_names):
            if self._acls.asks_for_login(name):
                # Squid tests ACLs from left to right, so it asks only if the earlier ones match.
                self._require_login(line, self._acls.all_of(line, acl_names[:index]))
                return

    def _require_login(self, line: SquidLine, requests: RequestSet) -> None:
        """Deny those of the `requests` that have no valid login.

        Squid answers them with 407, and tries no later line.
        """
        if self._login_is_required:
            return
        # These users have capitals in their names, so Squid, which used lower case, never let them
        # in.
        self.deny(line, requests & requests_matching("users", *self._users.locked_out))
        if not self._users.file:  # Nobody can log in.
            self.deny(line, requests)
        elif requests == EVERYTHING:  # No rule is needed: later ones just lack `anonymous`.
            self._login_is_required = True
        else:
            self.deny(line, requests & ~requests_matching("users", ANY))

    def _allow(self, line: SquidLine, requests: RequestSet, title: str) -> None:
        """Add rules, with the comment `title`, that allow what is certainly in `requests`."""
        for tests in requests.certain:
            # Squid allowed destinations in private networks.
            rule = _access_rule("allow", tests) | {"private": True}
            if self._users.file and not (self._login_is_required or "users" in rule):
                # With a `users_file`, a rule would otherwise allow only clients that have logged
                # in.
                rule["anonymous"] = True
            self.rows.append(Row(line.place, rule, title))


def _access_rule(action: str, tests: Sequence[AclTest]) -> Options:
    """Return the rule that allows or denies the requests that pass all `tests`.

    `action` is `allow` or `deny`. That option lists the rule's destinations, so it can hold one of
    the `to` tests, which test the destination. The other tests become further options, or go to
    `also` (further tests to pass) and `unless` (exceptions).
    """
    to_tests = [test for test in tests if test.option == "to" and test.is_positive]
    local_networks = [entry for test in to_tests for entry in _local_networks(test)]
    if action == "allow":
        # In `allow`, unlike in `also`, a network would not match the names that resolve to it. But
        # local networks have to be listed there too, or they would be refused.
        to_tests = [test for test in to_tests if not local_networks and not has_networks(test)]
    else:
        local_networks = []
    # Prefer a test of hosts to one that has only ports (`*:443`).
    main_test = min(to_tests, key=lambda test: test.values[0].startswith(ANY), default=None)
    rule: Options = {
        action: [*(main_test.values if main_test else _ANY_DESTINATION), *local_networks]
    }

    for test in tests:
        if test is main_test:
            continue
        # Only `from` has a negated form.
        option = test.option if test.is_positive else {"from": "not_from"}.get(test.option)
        if option is None or option == "to" or option in rule:
            key = "also" if test.is_positive else "unless"
            rule.setdefault(key, []).append({test.option: test.values})
        else:
            rule[option] = test.values
    return rule


def has_networks(test: AclTest) -> bool:
    """Return whether a `to` test lists networks, and not names."""
    return AllowedDestination.parse(test.values[0]).network is not None


def _local_networks(test: AclTest) -> Iterator[str]:
    """Yield a test's loopback and link-local networks, which `private = true` does not allow."""
    for entry in test.values:
        network = AllowedDestination.parse(entry).network
        if network is not None and (network.is_loopback or network.is_link_local):
            yield entry
