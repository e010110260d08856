"""Converts `http_access`, and the other lists by which Squid refuses requests, into `access`."""

from collections.abc import Iterator, Sequence
from typing import Final

from meshlb.core.access.destinations import ANY, AllowedDestination
from meshlb.foreign_config.draft import Options, Row
from meshlb.foreign_config.squid.acls import IS_ADDRESS, STRICTER, Acls, allows, by_default
from meshlb.foreign_config.squid.request_sets import EVERYTHING, AclTest, RequestSet, matching
from meshlb.foreign_config.squid.syntax import SquidFile, SquidLine
from meshlb.foreign_config.squid.users import SquidUsers

FURTHER_LISTS: Final = ("adapted_http_access", "http_access2", "miss_access", "http_reply_access")
"""The lists that a request has to pass after `http_access`."""

_ANYWHERE: Final = ("*:*",)
_NAMES_ADDRESS: Final = AclTest("host_regex", (IS_ADDRESS,))
_BY_ADDRESS: Final = (
    "Squid looked up the name of a requested address, and meshlb does not: this line now also "
    "denies requests for addresses. To allow them, remove its rule with `host_regex`"
)


class AccessRows:
    """Collects the `access` of one listener in `rows`."""

    def __init__(self, source: SquidFile, acls: Acls, users: SquidUsers) -> None:
        self._source = source
        self._acls = acls
        self._users = users
        self._needs_login = False
        """Whether an earlier line has asked all clients to log in."""
        self.rows: list[Row] = []

    def read(self) -> None:
        """Add the rules of all lists."""
        self._read_further_lists()
        lines = self._source.named("http_access")
        for line in lines:
            self._read_line(line)
        if lines and lines[-1].words[1:] != ("all",):
            self._allow(lines[-1], by_default(lines), "the opposite of the last line, as in Squid")

    def deny(self, line: SquidLine, requests: RequestSet) -> None:
        """Deny all requests that may be in the set."""
        for tests in requests.possible:
            if _NAMES_ADDRESS in tests:
                self._source.notes.about(line, _BY_ADDRESS)
            self.rows.append(Row(line.place, _rule("deny", tests), line.text))

    def _read_further_lists(self) -> None:
        for name in FURTHER_LISTS:
            if not (lines := self._source.named(name)):
                continue
            denied = ~self._acls.allowed_by(lines)
            if name == "http_reply_access" and denied.certain != denied.possible:
                instead = "meshlb does not filter responses; its rules apply only to requests"
                self._source.close(lines[0].place, lines[0].text, instead)
                denied = RequestSet(denied.certain, denied.certain)
            self.deny(lines[0], denied)
            for line in lines:
                self._read_login(line)

    def _read_line(self, line: SquidLine) -> None:
        names = line.words[1:]
        if not names or line.words[0] not in ("allow", "deny"):
            self._source.notes.about(line, f"expected `allow` or `deny`, and ACLs: {STRICTER}")
        matched = self._acls.all_of(line, names)
        self._read_login(line)
        if allows(line):
            self._allow(line, matched, line.text)
        else:
            self.deny(line, matched)
        if matched.possible and not matched.certain and "manager" not in names:
            result = "allows nothing" if allows(line) else "denies more than it did"
            self._source.notes.about(line, f"is not fully converted, so it {result}")

    def _read_login(self, line: SquidLine) -> None:
        names = line.words[1:]
        for number, name in enumerate(names):
            if self._acls.asks_for_login(name):
                self._ask_for_login(line, self._acls.all_of(line, names[:number]))
                return

    def _ask_for_login(self, line: SquidLine, asked: RequestSet) -> None:
        """Refuse clients without a login here: Squid tries no later line for them."""
        if self._needs_login:
            return
        self.deny(line, asked & matching("users", *self._users.locked_out))
        if not self._users.file:
            self.deny(line, asked)
        elif asked == EVERYTHING:
            self._needs_login = True
        else:
            self.deny(line, asked & ~matching("users", ANY))

    def _allow(self, line: SquidLine, requests: RequestSet, title: str) -> None:
        for tests in requests.certain:
            rule = _rule("allow", tests) | {"private": True}
            if self._users.file and not (self._needs_login or "users" in rule):
                rule["anonymous"] = True
            self.rows.append(Row(line.place, rule, title))


def _rule(action: str, tests: Sequence[AclTest]) -> Options:
    """Return the rule that allows or denies the requests that pass all `tests`."""
    lists = [test for test in tests if test.option == "to" and test.is_wanted]
    local = [entry for test in lists for entry in _local_networks(test)] * (action == "allow")
    if action == "allow":  # There, a network would not match the names that resolve to it.
        lists = [test for test in lists if not local and not has_networks(test)]
    main = min(lists, key=lambda test: test.values[0].startswith(ANY), default=None)
    rule: Options = {action: [*(main.values if main else _ANYWHERE), *local]}
    for test in tests:
        if test is main:
            continue
        option = test.option if test.is_wanted else {"from": "not_from"}.get(test.option)
        if option is None or option == "to" or option in rule:
            key = "also" if test.is_wanted else "unless"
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
