"""Converts the `bind` lines of `haproxy.cfg`: addresses, protocols, certificates and CAs.

It also has `GlobalState`, the settings and state that all sections share. `keywords` lists the
options of `bind` that are not converted.
"""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from meshlb.foreign_syntax.source import UnreadableError, read_text
from meshlb.migration.addresses import listener_addresses
from meshlb.migration.draft import (
    Draft,
    ListenerDraft,
    LostRule,
    Requests,
    is_valid_option,
    parse_number,
)
from meshlb.migration.haproxy.keywords import (
    BIND_ACCESS_OPTIONS,
    BIND_OPTIONS,
    BIND_WITH_VALUE,
    NO_TLS_ADVICE,
    advice_for,
    is_valid_value,
)
from meshlb.migration.haproxy.limits import StickTables
from meshlb.migration.haproxy.strict_sni import BindCertificate, hosts_without_certificate
from meshlb.migration.haproxy.syntax import Line, Section, split_words
from meshlb.migration.haproxy.users import UserLists
from meshlb.migration.notes import NO_HTTP3_ADVICE, ROUTE_LOST
from meshlb.migration.words import UsedWords
from meshlb.model import Address

_FAMILY_PREFIX: Final = re.compile(r"(?:stream\+)?(?:ipv[46]|tcp[46]?)@")
"""Matches a prefix such as `ipv4@` or `tcp6@`, which only names the address family."""
_IPV6_WILDCARD: Final = re.compile(r"(?:stream\+)?(?:ipv|tcp)6@\*?(?=:[\d-]+$)")
"""Matches such a prefix for IPv6 without a host, as in `ipv6@:80`, which stands for `[::]`."""
_QUIC_PREFIX: Final = re.compile(r"quic[46]?@")
_ONLY_TLS_1_3: Final = frozenset({"force-tlsv13", "no-tlsv12"})
_ALSO_WITHOUT_TLS: Final = ("accept-netscaler-cip", "transparent")
"""The options in `BIND_OPTIONS` that have an effect without `ssl`."""
_STRICT_SNI_ADVICE: Final = (
    "a route now refuses each `Host` without a certificate: keep it, and add the names of new "
    "certificates. A handshake for another name, or for none, now gets the first certificate"
)


class GlobalState:
    """The settings that all sections of a configuration share, and the state of their import.

    Attributes:
        chroot: the folder of `chroot`, to which Unix sockets of servers are relative; empty if
            there is none.
        crt_base: the folder of certificates.
        ca_base: the folder of certificate authorities.
        verifies_servers: whether certificates of servers are verified unless their line says
            otherwise.
        default_bind_options: the options that apply to each `bind` with `ssl`.
        max_head_bytes: the size limit of a request's head, from `tune.bufsize`; 0 for the default.
        maxconn: the connection limit of the process; 0 if there is none.
        has_tls: whether any `bind` terminates TLS.
        stick_tables: the stick tables of all sections.
        user_lists: the `userlist` sections.
        crt_store: the certificate and key files of `crt-store` sections, by the name that `crt`
            uses.
        resolvers: the name servers of each `resolvers` section.
        global_lines: the lines of all `global` sections.
        used: the words that have been converted. Several sections can inherit one rule, so a rule
            is taken for one section, which is identified by its list of lines.
    """

    def __init__(self, directory: Path, sections: Sequence[Section] = ()) -> None:
        """Read what `sections` have in common; relative file names refer to `directory`."""
        self.used = UsedWords()
        self.chroot = ""
        self.crt_base = self.ca_base = directory
        self.verifies_servers = True
        self.default_bind_options: list[str] = []
        self.max_head_bytes = self.maxconn = 0
        self.stick_tables = StickTables((section.name, section.lines) for section in sections)
        self.user_lists = UserLists(sections, self.used)
        self.crt_store: dict[str, tuple[str, str]] = {}
        self.resolvers: dict[str, list[str]] = {}
        self.global_lines = [
            line for section in sections if section.kind == "global" for line in section.lines
        ]
        all_lines = [line.words for section in sections for line in section.lines]
        self.has_tls = any(words[0] == "bind" and "ssl" in words for words in all_lines)
        for section in sections:
            if section.kind == "global":
                for line in section.lines:
                    self._read_global_line(line)
            elif section.kind == "crt-store":
                self._read_crt_store(section)
            elif section.kind == "resolvers":
                nameservers = (
                    line.words for line in section.lines if line.words[0] == "nameserver"
                )
                self.resolvers[section.name] = [words[2] for words in nameservers if len(words) > 2]

    def _read_global_line(self, line: Line) -> None:
        match line.words:
            case ("ssl-default-bind-options", *options):
                self.default_bind_options += options
                self.used.take_all(line)  # `BindReader` accounts for each option.
                return
            case ("ssl-server-verify", "none" | "required" as verify, *_):
                self.verifies_servers = verify != "none"
            case ("chroot", folder, *_):
                self.chroot = folder.rstrip("/")
            case ("crt-base", folder, *_):
                self.crt_base /= folder
            case ("ca-base", folder, *_):
                self.ca_base /= folder
            case ("maxconn", text, *_) if (limit := parse_number(text)) is not None:
                self.maxconn = limit
            case ("tune.bufsize", text, *_) if size := parse_number(text):
                self.max_head_bytes = size
            case _:
                return
        self.used.take(line, r"^\S+ \S+")

    def _read_crt_store(self, store: Section) -> None:
        """Record the certificate and key files that the `load` lines of a `crt-store` name."""
        crt_base = self.crt_base
        key_base = self.crt_base
        for line in store.lines:
            match self.used.take(line, r"^(?:crt|key)-base \S+|^load(?: (?:alias|crt|key) \S+)+"):
                case ("crt-base", folder):
                    crt_base /= folder
                case ("key-base", folder):
                    key_base /= folder
                case ("load", *words):
                    arguments = dict(zip(words[::2], words[1::2], strict=True))
                    cert = arguments.get("crt", "")
                    key = key_base / arguments["key"] if "key" in arguments else crt_base / cert
                    name = arguments.get("alias", cert)
                    # A `bind` refers to the entry as `@STORE/NAME`, or by the plain file name if
                    # neither a store name nor an alias is given.
                    reference = (
                        f"@{store.name}/{name}" if store.name or "alias" in arguments else name
                    )
                    self.crt_store[reference] = str(crt_base / cert), str(key)


def addresses_of(lines: Sequence[Line], draft: Draft) -> Iterator[tuple[Line, Address]]:
    """Yield the addresses of all `bind` lines, and add a note for each that is invalid.

    `::` also accepts IPv4 clients, as Linux does, unless another line binds the port for IPv4.
    """
    bound: list[tuple[Line, Address]] = []
    for line in lines:
        for text in line.first_argument.split(","):
            with_host = _IPV6_WILDCARD.sub("[::]", text)
            addresses = listener_addresses(_FAMILY_PREFIX.sub("", with_host, count=1))
            bound += [(line, address) for address in addresses]
            if _QUIC_PREFIX.match(text):
                draft.notes.add_for_line(line, NO_HTTP3_ADVICE)
            elif not addresses:
                draft.notes.add_route_lost(line, "expected an IP address and a port")

    ipv4_ports = {address.port for _, address in bound if ":" not in address.host}
    for line, address in bound:
        if address.host == "::" and "v6only" not in line.words and address.port not in ipv4_ports:
            # In meshlb, dual stack takes two listeners.
            ipv4_address = Address("0.0.0.0", address.port)
            # HAProxy saw these clients as `::ffff:a.b.c.d`, which matters for a hash of addresses.
            draft.mapped_ipv4_binds.add(ipv4_address)
            yield line, ipv4_address
        yield line, address


def _is_certificate_file(path: Path) -> bool:
    """Return whether HAProxy loads an entry of a `crt` folder as a certificate."""
    is_companion = path.suffix in (".issuer", ".key", ".ocsp", ".sctl")
    return not (is_companion or path.name.startswith(".") or os.path.isdir(path))


class BindReader:
    """Reads the options after the address of a `bind` into its listener."""

    def __init__(self, draft: Draft, global_state: GlobalState, *, is_http: bool) -> None:
        self._notes = draft.notes
        self._lost_rules = draft.lost
        """The access rules that are not converted exactly. The new file refuses the requests to
        which each applied; the last argument of a `LostRule` is a function that returns these.
        """
        self._global_state = global_state
        self._is_http = is_http

    def read(self, line: Line, listener: ListenerDraft) -> None:
        """Apply the options of `line` to `listener`, and with TLS also the defaults in `global`."""
        options: dict[str, str] = {}
        has_tls = "ssl" in line.words
        words = iter(
            [*(self._global_state.default_bind_options if has_tls else ()), *line.words[2:]]
        )
        certificates: list[BindCertificate] = []
        for word in words:
            value = next(words, "") if word in BIND_WITH_VALUE else ""
            if not is_valid_value(word, value) and word in ("alpn", "npn"):
                self._notes.add(line.place, f"{word} {value}", "meshlb negotiates only HTTP")
                options[word] = value
            elif not is_valid_value(word, value):
                options[f"{word} {value}"] = ""  # This closes the listener, as an unknown option.
            elif word in ("crt", "default-crt", "crt-list") and not has_tls:
                self._notes.add(line.place, f"{word} {value}", NO_TLS_ADVICE)
            elif word in ("crt", "default-crt"):
                certificates += map(BindCertificate, self._add_certificates(line, listener, value))
            elif word == "crt-list":
                certificates += self._read_crt_list(line, listener, value)
            elif word == "no-strict-sni":
                options.pop("strict-sni", None)
            elif word not in ("ssl", "v4v6", "v6only"):
                options[word] = value

        # Each step removes the options that it converts. The rest get a note at the end.
        if has_tls and not listener.certificates:
            # The listener is written as a comment, with placeholders for the user to fill in.
            listener.waits_for = "a certificate"
            listener.options["tls"] = {"cert": "tls/cert.pem", "key": "tls/key.pem"}
            self._notes.add(
                line.place, line.text, ROUTE_LOST + "set `cert` and `key` of the listener"
            )
        protocols = ",".join(options.pop(name, "") for name in ("alpn", "npn", "proto"))
        if "h2" in protocols.split(",") and self._is_http:
            listener.options["http2"] = True
        if not self._is_http and has_tls and protocols.strip(","):
            advice = "a TCP listener negotiates no protocol, so clients use their default one"
            self._notes.add(line.place, f"alpn {protocols.strip(',')}", advice)
        if options.pop("accept-proxy", None) is not None:
            listener.expect_proxy_header()
        # The limits of the process, the frontend and the `bind` all apply.
        limits = self._global_state.maxconn, listener.options.get("max_connections")
        if set_limits := [*filter(None, (*limits, parse_number(options.pop("maxconn", ""))))]:
            listener.options["max_connections"] = min(set_limits)
        self._read_tls(line, listener, options)

        if self._is_http and has_tls and options.pop("strict-sni", None) is not None:
            refused = [
                Requests(listener, conditions)
                for conditions in hosts_without_certificate(certificates)
            ]
            quoted = f"bind {line.first_argument} strict-sni"
            # With a title, the refusals are written as permanent routes, under that comment.
            title = "strict-sni: refuse hosts without a certificate"
            # The first entry has no conditions, and so refuses everybody, if no names were found.
            if refused[0].conditions:
                rule = LostRule(line.place, quoted, _STRICT_SNI_ADVICE, refused.copy, title=title)
            else:
                advice = (
                    "no certificate's names could be read: put the files there, and import again"
                )
                rule = LostRule(line.place, quoted, advice, refused.copy)
            self._lost_rules.append(rule)
        for word, value in options.items():
            self._note_unconverted(line, word, value, listener)

    def _read_tls(self, line: Line, listener: ListenerDraft, options: dict[str, str]) -> None:
        """Move the options for TLS versions and client certificates to the listener."""
        has_tls = "ssl" in line.words
        tls_1_3_flags = [options.pop(word) for word in options.keys() & _ONLY_TLS_1_3]
        if (options.pop("ssl-min-ver", "") == "TLSv1.3" or tls_1_3_flags) and has_tls:
            listener.options.setdefault("tls", {})["min_version"] = "1.3"
        ca_files = [options.pop(word) for word in ("ca-file", "ca-verify-file") if word in options]
        verify = options.pop("verify", "none")
        crl_file = options.pop("crl-file", "")
        if verify == "none" or not has_tls:
            return
        if not ca_files:
            self._note_unconverted(line, "verify", verify, listener)
            return
        authority = self._global_state.ca_base / ca_files[0]
        tls = listener.options.setdefault("tls", {})
        tls["client_ca"] = str(authority)
        if verify == "optional":
            tls["client_verify"] = "optional"
        if crl_file:
            tls["client_crl"] = str(self._global_state.ca_base / crl_file)
        if ca_files[1:]:  # `client_ca` is a single file.
            advice = f"add its certificates to {authority}"
            self._notes.add(line.place, f"ca-verify-file {ca_files[1]}", advice)

    def _note_unconverted(self, line: Line, word: str, value: str, listener: ListenerDraft) -> None:
        """Add the note on an option that is not converted, unless it has no effect."""
        quoted = f"bind {line.words[1]} {word} {value}".rstrip()
        # The advice is empty for an option that has no effect.
        advice = BIND_ACCESS_OPTIONS.get(word) or advice_for(
            BIND_OPTIONS, word, f"bind: {word} {value}"
        )
        if advice and word not in BIND_OPTIONS:
            # The option is unknown, or has kept clients out, so the whole listener fails closed.
            self._lost_rules.append(LostRule(line.place, quoted, advice, lambda: [listener]))
        elif advice:
            if "ssl" not in line.words and word not in _ALSO_WITHOUT_TLS:
                advice = NO_TLS_ADVICE
            self._notes.add(line.place, quoted, advice)

    def _add_certificates(self, line: Line, listener: ListenerDraft, crt: str) -> list[str]:
        """Add the certificates of `crt`, which is a file or a folder, and return their files.

        The key of a certificate is in the same file or in FILE.key.
        """
        if crt in self._global_state.crt_store:
            listener.add_certificate(line.place, *self._global_state.crt_store[crt])
            return [self._global_state.crt_store[crt][0]]
        path = self._global_state.crt_base / crt
        files = [path]
        try:
            if path.is_dir():
                files = sorted(filter(_is_certificate_file, path.iterdir()))
        except OSError, ValueError:
            pass  # `Draft.finish` adds a note on each certificate that cannot be read.
        for file in files or [path]:
            key = f"{file}.key"
            has_key = is_valid_option("listener.*.tls.key", key) and os.path.isfile(key)
            listener.add_certificate(line.place, str(file), key if has_key else str(file))
        return [str(file) for file in files]

    def _read_crt_list(
        self, line: Line, listener: ListenerDraft, name: str
    ) -> list[BindCertificate]:
        """Read the certificates of a `crt-list`, whose lines are `FILE [OPTIONS] NAMES`."""
        try:
            text = read_text(self._global_state.crt_base / name)
        except UnreadableError as error:
            # The list may have required client certificates, so the listener fails closed.
            advice = f"{error}; put the file there"
            self._lost_rules.append(
                LostRule(line.place, f"crt-list {name}", advice, lambda: [listener])
            )
            return []
        certificates: list[BindCertificate] = []
        for entry in text.split("\n"):
            words = split_words(entry)
            if not words:
                continue
            files = self._add_certificates(line, listener, words[0])
            options, bracket, filters = " ".join(words[1:]).rpartition("]")
            certificates += [BindCertificate(file, filters.split()) for file in files]
            # Stricter TLS options for single names are not converted, so fail closed here too.
            if re.search(
                r"\[.*(?:verify\s+(?:required|optional)|-file|min-ver\s+TLSv1.3).*\]", entry
            ):
                advice = "list these names with their `client_ca` in `hosts` of `tls`"
                quoted = f"crt-list {name}: {entry}"
                self._lost_rules.append(LostRule(line.place, quoted, advice, lambda: [listener]))
            elif options.strip("[ "):
                advice = "all certificates now have the options of the `bind`: see `tls`"
                self._notes.add(line.place, f"crt-list {name}: {options}{bracket}", advice)
        return certificates
