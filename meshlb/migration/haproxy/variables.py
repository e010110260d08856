"""Makes tests of a variable convertible, if the variable only copies the host or the path.

pfSense writes its rules in this way:

    acl wiki var(txn.txnhost) -m str -i wiki.example
    http-request set-var(txn.txnhost) hdr(host)

Here the ACL becomes a test of `hdr(host)`. If a rule could see any other value in the variable, or
none, its tests stay as they are, and `conditions` treats them as unknown.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from meshlb.migration.haproxy.access import (
    action_of,
    rules_in_evaluation_order,
    tests_affected_by,
)
from meshlb.migration.haproxy.conditions import (
    HARMLESS_HOST_CONVERTERS,
    HARMLESS_PATH_CONVERTERS,
    acls_of,
    tests_in,
)
from meshlb.migration.haproxy.syntax import Line, Section, last_line, unset_variables_in

_VARIABLE_NAME: Final = r"(?P<name>(?:txn|req)\.[\w.]+)"
_CONVERTER: Final = "|".join(
    map(re.escape, sorted(HARMLESS_HOST_CONVERTERS | HARMLESS_PATH_CONVERTERS))
)
"""Matches the converters that a copy may have. Others could mix in the client's identity, so that a
test of the variable would decide about access.
"""

_COPY_RULE: Final = re.compile(
    rf"http-request set-var\({_VARIABLE_NAME}\) "
    rf"(?P<sample>(?:path|(?:req\.)?hdr\((?i:host)\))(?:,(?:{_CONVERTER}))*)"
)
"""Matches a rule without a condition that copies the path or the host into a variable."""
_VARIABLE_READ: Final = re.compile(rf"(?<![\w-])var\({_VARIABLE_NAME}\)")


def with_variables_inlined(section: Section, lines: list[Line]) -> list[Line]:
    """Return `lines`, in which each test of such a variable tests the host or the path instead.

    `lines` are those of `section` and of its `defaults`.
    """
    mode = last_line(lines, "mode")
    if mode is None or mode.first_argument != "http":
        return lines  # HAProxy ignores `http-request` here.
    samples = _copied_samples(section, lines)
    return [_inline_variables(line, samples) for line in lines] if samples else lines


def _copied_samples(section: Section, lines: Sequence[Line]) -> dict[str, str]:
    """Return the sample of each variable that is set once, for all requests, before its tests."""
    # Only the section's own lines qualify. A rule of `defaults` may have run in the frontend
    # already, which could then have changed the variable.
    copies = {line: match for line in section.lines if (match := _COPY_RULE.fullmatch(line.text))}
    if not copies:
        return {}

    # Any mention of a variable other than `var(NAME)` is counted as a write.
    texts = {line.text for line in lines}
    write_counts = Counter(
        name for text in texts for name in re.findall(_VARIABLE_NAME, _VARIABLE_READ.sub("", text))
    )
    acls = acls_of(lines)
    tested_variables: set[str] = set()
    samples: dict[str, str] = {}
    edited_test_regexes: list[str] = []
    for rule in rules_in_evaluation_order(lines):
        if rule.words[0] == "http-request" and action_of(rule) == "allow":
            break  # Some requests skip the later rules.
        copy = copies.get(rule)
        # If the rule edits the request, this expression matches the tests that see the edit.
        if regex := tests_affected_by(rule):
            edited_test_regexes.append(regex)
        if copy and any(
            re.search(edited, copy["sample"].lower()) for edited in edited_test_regexes
        ):
            continue  # This copies an edited request, but routes test the request as it arrived.
        if copy and write_counts[copy["name"]] == 1 and copy["name"] not in tested_variables:
            samples[copy["name"]] = copy["sample"]
        for test in tests_in([rule], acls):
            tested_variables.update(_VARIABLE_READ.findall(" ".join(test)))
    return samples


def _inline_variables(line: Line, samples: Mapping[str, str]) -> Line:
    """Replace the variables that a line tests, or by which it looks up a backend."""
    words = list(line.words)
    for index, word in enumerate(line.words):
        follows_brace = words[index - 1].lstrip("!") == "{"
        is_sample = follows_brace or (words[0], index) in (("acl", 2), ("use_backend", 1))
        if is_sample and not unset_variables_in([word]):
            words[index] = _VARIABLE_READ.sub(lambda read: samples.get(read["name"], read[0]), word)
    # `UsedWords` knows a line by its identity, so an unchanged line must stay the same object.
    return line if tuple(words) == line.words else replace(line, words=tuple(words))
