"""Replaces the tests of a variable that only copies the host or the path, as pfSense writes them.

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

from meshlb.foreign_config.haproxy.access import action_of, changed_by, in_turn
from meshlb.foreign_config.haproxy.conditions import SAME_HOST, SAME_PATH, acls_of, tests_in
from meshlb.foreign_config.haproxy.syntax import Line, Section, last_line

_NAME: Final = r"(?P<name>(?:txn|req)\.[\w.]+)"
_CONVERTER: Final = "|".join(map(re.escape, sorted(SAME_HOST | SAME_PATH)))
"""Other converters could add the client's identity, so that a test decides about access."""

_COPY: Final = re.compile(
    rf"http-request set-var\({_NAME}\) "
    rf"(?P<sample>(?:path|(?:req\.)?hdr\((?i:host)\))(?:,(?:{_CONVERTER}))*)"
)
_READ: Final = re.compile(rf"(?<![\w-])var\({_NAME}\)")


def with_direct_tests(section: Section, lines: list[Line]) -> list[Line]:
    """Return the `lines` of a section and its `defaults`, with samples in place of their copies."""
    mode = last_line(lines, "mode")
    if mode is None or mode.value != "http":
        return lines  # HAProxy ignores `http-request` here.
    samples = _copied_samples(section, lines)
    return [_with_samples(line, samples) for line in lines] if samples else lines


def _copied_samples(section: Section, lines: Sequence[Line]) -> dict[str, str]:
    """Return the sample of each variable that is set once, for all requests, before its tests."""
    # A rule of `defaults` may have run in the frontend, which could then change the variable.
    copies = {line: found for line in section.lines if (found := _COPY.fullmatch(line.text))}
    if not copies:
        return {}
    texts = {line.text for line in lines}
    writes = Counter(name for text in texts for name in re.findall(_NAME, _READ.sub("", text)))
    acls = acls_of(lines)
    tested: set[str] = set()
    samples: dict[str, str] = {}
    edits: list[str] = []
    for rule in in_turn(lines):
        if rule.words[0] == "http-request" and action_of(rule) == "allow":
            break  # Some requests skip the later rules.
        copy = copies.get(rule)
        if edit := changed_by(rule):
            edits.append(edit)
        if copy and any(re.search(each, copy["sample"].lower()) for each in edits):
            continue  # Routes test the request as it has arrived.
        if copy and writes[copy["name"]] == 1 and copy["name"] not in tested:
            samples[copy["name"]] = copy["sample"]
        for test in tests_in([rule], acls):
            tested.update(_READ.findall(" ".join(test)))
    return samples


def _with_samples(line: Line, samples: Mapping[str, str]) -> Line:
    """Replace the variables that a line tests, or by which it looks up a backend."""
    words = list(line.words)
    for index, word in enumerate(line.words):
        follows_brace = words[index - 1].lstrip("!") == "{"
        if follows_brace or (words[0], index) in (("acl", 2), ("use_backend", 1)):
            words[index] = _READ.sub(lambda read: samples.get(read["name"], read[0]), word)
    # `Usage` knows a line by its identity.
    return line if tuple(words) == line.words else replace(line, words=tuple(words))
