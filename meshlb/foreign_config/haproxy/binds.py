"""Reads the `bind` lines of `haproxy.cfg`: addresses, protocols, certificates and authorities.

`keywords` lists the options that are not carried over.
"""

import os
import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from meshlb.foreign_config.addresses import listener_addresses
from meshlb.foreign_config.draft import Draft, ListenerDraft, LostRule, Requests, fits, parse_number
from meshlb.foreign_config.haproxy.keywords import (
    BIND,
    BIND_OPENING,
    BIND_WITH_VALUE,
    NO_TLS,
    advice_for,
)
from meshlb.foreign_config.haproxy.limits import StickTables
from meshlb.foreign_config.haproxy.strict_sni import BindCertificate, hosts_without_certificate
from meshlb.foreign_config.haproxy.syntax import Line, Section, words_of
from meshlb.foreign_config.haproxy.users import UserLists
from meshlb.foreign_config.notes import NO_HTTP3, ROUTE_LOST, Usage
from meshlb.foreign_config.source import UnreadableError, read_text
from meshlb.model import Address

_FAMILY: Final = re.compile(r"(?:stream\+)?(?:ipv[46]|tcp[46]?)@")
_HTTP3: Final = re.compile(r"quic[46]?@")
_ONLY_TLS_1_3: Final = frozenset({"force-tlsv13", "no-tlsv12"})
_ALSO_WITHOUT_TLS: Final = ("accept-netscaler-cip", "transparent")
"""The options in `BIND` that have an effect without `ssl`."""
_ONLY_OTHER_HOSTS: Final = (
    "a route now refuses each `Host` without a certificate: keep it, and add the names of new "
    "certificates. A handshake for another name, or for none, now gets the first certificate"
)


class Globals:
    """What the sections of the files have in common.

    Attributes:
        root: the folder of `chroot`, to which Unix sockets of servers are relative; empty if there
            is none.
        certificates: the folder of certificates, `crt-base`.
        authorities: the folder of certificate authorities, `ca-base`.
        verifies: whether certificates of servers are verified unless their line says otherwise.
        bind_options: the options that apply to each `bind` with `ssl`.
        head_bytes: the longest head of a request; 0 for the default.
        connections: the limit for listeners that have none of their own; 0 if there is none.
        has_tls: whether any `bind` of these files terminates TLS.
        counters: the stick counters of all sections.
        users: the sections `userlist`.
        stored: the certificate and key files of sections `crt-store`, by the name that `crt` uses.
        resolvers: the name servers of each section `resolvers`.
        lines: those of the sections `global`.
        used: the lines that have been converted; the place of a rule is its section's lines.
    """

    def __init__(self, directory: Path, sections: Sequence[Section] = ()) -> None:
        """Read what `sections` have in common; relative file names refer to `directory`."""
        self.used = Usage()
        self.root = ""
        self.certificates = self.authorities = directory
        self.verifies = True
        self.bind_options: list[str] = []
        self.head_bytes = self.connections = 0
        self.counters = StickTables((section.name, section.lines) for section in sections)
        self.users = UserLists(sections)
        self.stored: dict[str, tuple[str, str]] = {}
        self.resolvers: dict[str, list[str]] = {}
        self.lines = [line for each in sections if each.kind == "global" for line in each.lines]
        lines = [line.words for section in sections for line in section.lines]
        self.has_tls = any(words[0] == "bind" and "ssl" in words for words in lines)
        for section in sections:
            if section.kind == "global":
                for line in section.lines:
                    self._read(line)
            elif section.kind == "crt-store":
                self._read_store(section)
            elif section.kind == "resolvers":
                named = (line.words for line in section.lines if line.words[0] == "nameserver")
                self.resolvers[section.name] = [words[2] for words in named if len(words) > 2]

    def _read(self, line: Line) -> None:
        match line.words:
            case ("ssl-server-verify", verify, *_):
                self.verifies = verify != "none"
            case ("chroot", folder, *_):
                self.root = folder.rstrip("/")
            case ("crt-base", folder, *_):
                self.certificates /= folder
            case ("ca-base", folder, *_):
                self.authorities /= folder
            case ("ssl-default-bind-options", *options):
                self.bind_options += options
            case ("maxconn", most, *_):
                self.connections = parse_number(most) or 0
            case ("tune.bufsize", size, *_):
                self.head_bytes = parse_number(size) or 0
            case _:
                return
        self.used.mark(line)

    def _read_store(self, store: Section) -> None:
        certificates = self.certificates
        keys = self.certificates
        for line in store.lines:
            match line.words:
                case ("crt-base", folder, *_):
                    certificates /= folder
                case ("key-base", folder, *_):
                    keys /= folder
                case ("load", *words):
                    given = dict(pairwise(words))
                    cert = given.get("crt", "")
                    key = keys / given["key"] if "key" in given else certificates / cert
                    name = given.get("alias", cert)
                    shown = f"@{store.name}/{name}" if store.name or "alias" in given else name
                    self.stored[shown] = str(certificates / cert), str(key)


def addresses_of(lines: Sequence[Line], draft: Draft) -> Iterator[tuple[Line, Address]]:
    """Yield the addresses of all `bind` lines, and add a note for each that is invalid.

    `::` also accepts IPv4 clients, as Linux does, unless another line binds the port for IPv4.
    """
    found: list[tuple[Line, Address]] = []
    for line in lines:
        for text in line.value.split(","):
            own = listener_addresses(_FAMILY.sub("", text, count=1))
            found += [(line, each) for each in own]
            if _HTTP3.match(text):
                draft.notes.about(line, NO_HTTP3)
            elif not own:
                draft.notes.loses_route(line, "expected an IP address and a port")
    plain = {address.port for _, address in found if ":" not in address.host}
    for line, address in found:
        if address.host == "::" and "v6only" not in line.words and address.port not in plain:
            draft.mapped.add(mapped := Address("0.0.0.0", address.port))
            yield line, mapped
        yield line, address


class BindReader:
    """Reads the options after the address of a `bind` into its listener."""

    def __init__(self, draft: Draft, known: Globals, *, is_http: bool) -> None:
        self._notes = draft.notes
        self._lost = draft.lost
        self._known = known
        self._is_http = is_http

    def read(self, line: Line, listener: ListenerDraft) -> None:
        """Read the options of `line`, and those that `global` has for all lines with TLS."""
        options: dict[str, str] = {}
        has_tls = "ssl" in line.words
        rest = iter([*(self._known.bind_options if has_tls else ()), *line.words[2:]])
        certificates: list[BindCertificate] = []
        for word in rest:
            value = next(rest, "") if word in BIND_WITH_VALUE else ""
            if word in ("crt", "default-crt"):
                certificates += map(BindCertificate, self._add_certificates(line, listener, value))
            elif word == "crt-list":
                certificates += self._read_list(line, listener, value)
            elif word == "no-strict-sni":
                options.pop("strict-sni", None)
            elif word not in ("ssl", "v4v6", "v6only"):
                options[word] = value
        if has_tls and not listener.certificates:
            listener.waits_for = "a certificate"
            listener.options["tls"] = {"cert": "tls/cert.pem", "key": "tls/key.pem"}
            self._notes.add(
                line.place, line.text, ROUTE_LOST + "set `cert` and `key` of the listener"
            )
        protocols = ",".join(options.pop(name, "") for name in ("alpn", "npn", "proto"))
        if "h2" in protocols.split(",") and self._is_http:
            listener.options["http2"] = True
        if options.pop("accept-proxy", None) is not None:
            listener.options["proxy_protocol"] = True
        if (most := parse_number(options.pop("maxconn", ""))) is not None and most > 0:
            listener.options["max_connections"] = most
        self._read_tls(line, listener, options)
        if self._is_http and has_tls and options.pop("strict-sni", None) is not None:
            places = [Requests(listener, each) for each in hosts_without_certificate(certificates)]
            what = f"bind {line.value} strict-sni"
            title = "strict-sni: refuse hosts without a certificate"
            if places[0].conditions:
                rule = LostRule(line.place, what, _ONLY_OTHER_HOSTS, places.copy, title=title)
            else:
                instead = (
                    "no certificate's names could be read: put the files there, and import again"
                )
                rule = LostRule(line.place, what, instead, places.copy)
            self._lost.append(rule)
        for word, value in options.items():
            self._note(line, word, value, listener)

    def _read_tls(self, line: Line, listener: ListenerDraft, options: dict[str, str]) -> None:
        """Move the versions of TLS, and the demands on clients, from `options` to the listener."""
        has_tls = "ssl" in line.words
        flags = [options.pop(word) for word in options.keys() & _ONLY_TLS_1_3]
        if (options.pop("ssl-min-ver", "") == "TLSv1.3" or flags) and has_tls:
            listener.options.setdefault("tls", {})["min_version"] = "1.3"
        named = [options.pop(word) for word in ("ca-file", "ca-verify-file") if word in options]
        verify = options.pop("verify", "none")
        revoked = options.pop("crl-file", "")
        if verify == "none" or not has_tls:
            return
        if not named:
            self._note(line, "verify", verify, listener)
            return
        authority = self._known.authorities / named[0]
        tls = listener.options.setdefault("tls", {})
        tls["client_ca"] = str(authority)
        if verify == "optional":
            tls["client_verify"] = "optional"
        if revoked:
            tls["client_crl"] = str(self._known.authorities / revoked)
        if named[1:]:
            instead = f"add its certificates to {authority}"
            self._notes.add(line.place, f"ca-verify-file {named[1]}", instead)

    def _note(self, line: Line, word: str, value: str, listener: ListenerDraft) -> None:
        what = f"bind {line.words[1]} {word} {value}".rstrip()
        instead = BIND_OPENING.get(word) or advice_for(BIND, word, f"bind: {word} {value}")
        if instead and word not in BIND:
            self._lost.append(LostRule(line.place, what, instead, lambda: [listener]))
        elif instead:
            if "ssl" not in line.words and word not in _ALSO_WITHOUT_TLS:
                instead = NO_TLS
            self._notes.add(line.place, what, instead)

    def _add_certificates(self, line: Line, listener: ListenerDraft, text: str) -> list[str]:
        """Add the certificates of `crt`, which is a file or a folder, and return their files.

        The key of a certificate is in the same file or in FILE.key.
        """
        if text in self._known.stored:
            listener.add_certificate(line.place, *self._known.stored[text])
            return [self._known.stored[text][0]]
        path = self._known.certificates / text
        files = [path]
        try:
            if path.is_dir():
                files = sorted(each for each in path.iterdir() if each.suffix in (".pem", ".crt"))
        except (OSError, ValueError):
            pass
        for each in files or [path]:
            key = f"{each}.key"
            has_key = fits("listener.*.tls.key", key) and os.path.isfile(key)
            listener.add_certificate(line.place, str(each), key if has_key else str(each))
        return [str(each) for each in files]

    def _read_list(self, line: Line, listener: ListenerDraft, name: str) -> list[BindCertificate]:
        """Read the certificates of a `crt-list`, whose lines are `FILE [OPTIONS] NAMES`."""
        try:
            text = read_text(self._known.certificates / name)
        except UnreadableError as error:
            instead = f"{error}; put the file there"
            self._lost.append(LostRule(line.place, f"crt-list {name}", instead, lambda: [listener]))
            return []
        certificates: list[BindCertificate] = []
        for raw in text.split("\n"):
            words = words_of(raw)
            if not words:
                continue
            files = self._add_certificates(line, listener, words[0])
            filters = " ".join(words[1:]).rpartition("]")[2].split()
            certificates += [BindCertificate(each, filters) for each in files]
            if re.search(
                r"\[.*(?:verify\s+(?:required|optional)|-file|min-ver\s+TLSv1.3).*\]", raw
            ):
                instead = "list these names with their `client_ca` in `hosts` of `tls`"
                what = f"crt-list {name}: {raw}"
                self._lost.append(LostRule(line.place, what, instead, lambda: [listener]))
        return certificates
