"""Lists the directives of Squid, and adds a note for each one that no other module reads."""

from typing import Final

from meshlb.foreign_config.notes import DASHBOARD, NO_COUNTERPART, NO_RATE, NOT_CACHED, table
from meshlb.foreign_config.squid.access import FURTHER_LISTS
from meshlb.foreign_config.squid.syntax import SquidFile

_READ: Final = (
    "acl http_access http_port https_port auth_param cache_peer cache_peer_access "
    "cache_peer_domain always_direct never_direct " + " ".join(FURTHER_LISTS)
)

_ADVICE: Final = table(
    _READ,
    {
        "cache no_cache cache_dir cache_mem refresh_pattern maximum_object_size icp_port "
        "maximum_object_size_in_memory minimum_object_size cache_replacement_policy icp_access "
        "memory_replacement_policy cache_swap_low cache_swap_high cache_store_log htcp_access "
        "hierarchy_stoplist range_offset_limit quick_abort_min quick_abort_max": NOT_CACHED,
        "coredump_dir pid_filename cache_effective_user cache_effective_group cache_log "
        "max_filedescriptors": "set this in the service that starts meshlb",
        "access_log cache_access_log logformat logfile_rotate": (
            "set `access_log` of the listener; its lines do not have Squid's format"
        ),
        "dns_nameservers dns_v4_first hosts_file": (
            "meshlb looks up destinations with the system's resolver, and prefers IPv4"
        ),
        "forwarded_for via request_header_access reply_header_access request_header_replace "
        "request_header_add header_access header_replace": (
            "meshlb passes headers on unchanged, and adds only `Via`"
        ),
        "tcp_outgoing_address": "meshlb connects from the machine's own address",
        "delay_pools delay_class delay_access delay_parameters": NO_RATE,
        "read_timeout request_timeout client_idle_pconn_timeout": "see `timeouts` of the listener",
        "cachemgr_passwd snmp_port snmp_access": DASHBOARD,
    },
)

_REFUSING: Final = table(
    "",
    {
        "url_rewrite_program redirect_program icap_service ecap_service": (
            "meshlb runs no filters: put the hosts that this one refused into `deny` of `access`"
        ),
        "ssl_bump": "meshlb does not look into tunnels: its rules see only their host and port",
        "request_body_max_size reply_body_max_size": "a forward proxy does not limit bodies",
        "request_header_max_size": "set `max_head` of the listener",
        "client_ip_max_connections": "`limit` of the listener restricts only new connections",
        "follow_x_forwarded_for": "rules see the address of the proxy in front, not its client's",
    },
)
"""The directives by which Squid may have refused requests that meshlb lets through."""


def note_others(source: SquidFile) -> None:
    """Name each directive that is left out, but not its values, which may be secret."""
    for line in source.lines:
        is_off = line.words in (("0",), ("0", "KB"), ("none",), ("deny", "all"))
        if line.name in _REFUSING:
            source.notes.add(line.place, line.name, _REFUSING[line.name], exposes=not is_off)
        elif instead := _ADVICE.get(line.name, NO_COUNTERPART):
            source.notes.add(line.place, line.name, instead)
