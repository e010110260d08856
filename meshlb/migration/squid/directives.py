"""Adds a note for each directive of Squid that no other module has converted.

A directive that may have refused requests, or that is unknown, also makes the import fail closed:
the new listeners then refuse everybody until the user has dealt with it.
"""

import re
from typing import Final

from meshlb.migration.notes import (
    DASHBOARD_ADVICE,
    HARMLESS,
    NO_CACHE_ADVICE,
    NO_COUNTERPART,
    NO_RATE_LIMIT_ADVICE,
    advice_table,
)
from meshlb.migration.squid.syntax import SquidFile

_NON_REFUSING_FAMILIES: Final = re.compile(
    r"cache|log|store|mem|timeout|lifetime|ttl|dns|delay|icp|htcp|snmp|wccp|mcast|digest|err|ssl|tls|"
    r"pconn|persistent|hostname|header_(?:access|add|replace)|_(?:children|dir|directory|size)$|"
    r"^(?:acl|adaptation|announce|append|as|auth|authenticate|balance|broken|check|client|collapsed|"
    r"configuration|connect|cpu|debug|deny|diskd|ecap|esi|eui|external|forward|ftp|global|half|happy|"
    r"high|httpd|icap|ident|ie|ignore|incoming|mail|mark|max|maximum|mime|min|minimum|netdb|"
    r"nonhierarchical|offline|on|pinger|pipeline|prefer|proxy|qos|query|quick|read|redirect|"
    r"redirector|refresh|relaxed|reload|retry|send|short|sleep|spoof|strip|tcp|udp|unlinkd|uri|url|"
    r"vary|windows|zph)_|^(?:chroot|note|umask|workers|request_entities|allow_underscore)$"
)
"""Finds the families of directives that refuse no request; `_REFUSING_ADVICE` has exceptions."""

_ADVICE: Final = advice_table(
    {
        "cache no_cache cache_dir cache_mem maximum_object_size icp_port "
        "maximum_object_size_in_memory minimum_object_size cache_replacement_policy icp_access "
        "memory_replacement_policy cache_swap_low cache_swap_high cache_store_log htcp_access "
        "hierarchy_stoplist range_offset_limit quick_abort_min quick_abort_max": NO_CACHE_ADVICE,
        "refresh_pattern": NO_CACHE_ADVICE + HARMLESS,
        "coredump_dir pid_filename cache_effective_user cache_effective_group cache_log "
        "max_filedescriptors": "set this in the service that starts meshlb" + HARMLESS,
        "access_log cache_access_log logformat logfile_rotate": (
            "set `access_log` of the listener; its lines do not have Squid's format" + HARMLESS
        ),
        "dns_nameservers dns_v4_first hosts_file": (
            "meshlb looks up destinations with the system's resolver, and prefers IPv4"
        ),
        "forwarded_for via request_header_access reply_header_access request_header_replace "
        "request_header_add header_access header_replace": (
            "meshlb passes headers on unchanged, and adds only `Via`"
        ),
        "tcp_outgoing_address": "meshlb connects from the machine's own address",
        "delay_pools delay_class delay_access delay_parameters": NO_RATE_LIMIT_ADVICE,
        "read_timeout request_timeout client_idle_pconn_timeout": "see `timeouts` of the listener",
        "request_header_max_size": "set `max_head` of the listener",
        "client_ip_max_connections": "`limit` of the listener restricts only new connections",
        "cachemgr_passwd snmp_port snmp_access": DASHBOARD_ADVICE,
    },
)
"""The advice for directives that refuse no request."""

_REFUSING_ADVICE: Final = advice_table(
    {
        "url_rewrite_program redirect_program icap_service ecap_service": (
            "meshlb runs no filters: put the hosts that this one refused into `deny` of `access`"
        ),
        "ssl_bump": "meshlb does not look into tunnels: its rules see only their host and port",
        "request_body_max_size reply_body_max_size": "a forward proxy does not limit bodies",
        "follow_x_forwarded_for": "rules see the address of the proxy in front, not its client's",
    },
)
"""The advice for directives by which Squid may have refused requests that meshlb lets through."""


def note_unconverted_directives(source: SquidFile) -> None:
    """Add a note on each unconverted directive, without its values, which may be secret."""
    for line in source.lines:
        if source.used.is_read(line):
            source.report_left_over(line)
            continue
        # With these values a directive refuses nothing: it is unlimited, off, or decrypts no
        # tunnel.
        is_off = line.words in (("0",), ("0", "KB"), ("none",), ("deny", "all"), ("off",))
        is_off |= line.text.startswith(("ssl_bump peek", "ssl_bump splice", "ssl_bump none"))
        is_known_not_to_refuse = line.name in _ADVICE or _NON_REFUSING_FAMILIES.search(line.name)
        advice = (_ADVICE | _REFUSING_ADVICE).get(line.name, NO_COUNTERPART)
        if not is_off and (line.name in _REFUSING_ADVICE or not is_known_not_to_refuse):
            source.fail_closed(line.place, line.name, advice)
        else:
            source.notes.add(line.place, line.name, advice)
