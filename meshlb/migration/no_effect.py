"""Lists the lines of other proxies that an import may skip without a note, and why.

Every other line changes the new file or gets a note. A test checks that with published
configurations, by leaving out each of their lines in turn.

`kubernetes.translation.annotations` lists the annotations that are never needed.
"""

import functools
import re
from typing import Final

from meshlb.foreign_syntax.source import SourceKind

ABOUT_PROCESSES: Final = "It is about the old proxy's processes, which a service manager replaces."
ONLY_TUNES: Final = (
    "It tunes memory, sockets or caches, which neither clients nor applications see."
)
DONE_BY_DEFAULT: Final = "meshlb does this by default."
DISABLES_ABSENT_FEATURE: Final = "It turns off something that meshlb does not do."
REFINES_OTHER_LINE: Final = (
    "It only refines or serves another line, which is carried over or has a note."
)
ONLY_NAMES: Final = "It only names or describes something."

# For each proxy: the lines to skip, grouped by the reason. Entries are separated by `;`, and each
# is a regular expression for the first words of a line. The options of a `bind` or `server` line
# follow `bind:` or `server:`, and annotations are written without their prefix.
NO_EFFECT: Final = {
    SourceKind.HAPROXY: {
        ABOUT_PROCESSES: r"""
            global; daemon; master-worker; chroot; pidfile; user; group; uid; gid; nbproc; nbthread;
            cpu-\S+; thread-\S+; bind-process; ulimit-n; (un|pre|re)?setenv; insecure-\S+; quiet;
            debug; hard-stop-after; (load-)?server-state-\S+; option idle-close-on-response;
            bind: (expose-fd|[gu]id|group|level|mode|process|severity-output|shards|thread|user)""",
        ONLY_TUNES: r"""
            tune\.\S+; maxsslconn; spread-checks; ssl-dh-param-file; backlog; (cli|srv)tcpka-\S+;
            hash-\S+; max-keep-alive-queue; max-session-srv-conns; timeout (client|server)-fin;
            timeout (client-hs|http-keep-alive); \S+-re\w+ (\w+ )?(set-nice|strict-mode);
            option ((cli|srv)?tcpka|(force|http)close|nolinger|(splice|tcp-smart|use-small)-\S+);
            option (http-(no-delay|pretend-keepalive|server-close|use-htx)|independent-streams);
            option prefer-last-server; bind: (backlog|defer-accept|mss|nbconn|nice|no-ca-names);
            bind: (prefer-client-ciphers|tcp-ss|tls-ticket-keys);
            (bind|server): (allow-0rtt|cc|idle-ping|ktls|tcp-ut|tfo|tls-tickets);
            server: ((down|fast)inter|hash-key|init-\S+|max-reuse|(check-)?pool-\S+|ssl-reuse);
            server: (check-reuse-pool|quic-cc-algo|renegotiate|strict-maxconn)""",
        DONE_BY_DEFAULT: r"""
            mode tcp$; balance roundrobin$; retries [1-9]\d*$; http-reuse (safe|aggressive|always)$;
            (timeout connect|contimeout) (5s|5000(ms)?)$; timeout (client|server) (1m|60s)$;
            timeout http-request 10s$; timeout tunnel (1h|3600s)$; tune.bufsize 32768$;
            option (abortonclose|forwardfor|http-keep-alive|redispatch( -?[1-9]\d*)?)$;
            stick store-\S+; http-request wait-for-handshake;
            http-request set-header X-Forwarded-Proto https if \{ ssl_fc \}$;
            tcp-request inspect-delay; tcp-request content accept if \{ req.ssl_hello_type 1 \}$;
            tcp-request content accept if RDP_COOKIE$;
            server: ((check-)?sni-auto|stick|ws auto)""",
        DISABLES_ABSENT_FEATURE: r"""
            no (?!option (redispatch|abortonclose))\S+; option disable-h2-upgrade;
            http-request disable-l7-retry; bind: no-(alpn|sslv3|strict-sni|tlsv1[01]);
            server: no-(?!tlsv13)\S+; (bind|server): force-tlsv12""",
        REFINES_OTHER_LINE: r"""
            log global; (error-)?log-(format-sd|steps|tag|send-hostname); error-log-format; declare;
            option (contstats|dontlog\S+|http-ignore-probes|log\S+|socket-stats|tcp-check);
            stats (timeout|maxconn|refresh|hide-version|show-\S+); fullconn; filter-sequence;
            timeout (queue|tarpit); external-check$; lua-\S+; unique-id-format %\[uuid(\(4?\))?\];
            \S+-re\w+ (\w+ )?(do-log|sc-\S+|set-log-level|set-retries|(un)?set-var\S*);
            \S+-re\w+ (\w+ )?track-sc\S+; tcp-response inspect-delay; stick-table;
            server: (agent-(addr|inter|port|send)|error-limit|log-\S+|resolve-\S+|shard|usesrc)""",
        ONLY_NAMES: (
            r"description; guid; id; node; localpeer; (bind|server): (guid\S*|id|label|name)"
        ),
    },
    SourceKind.NGINX: {
        ABOUT_PROCESSES: r"""
            daemon; env; error_log\w*; events(?! \w); load_module; lock_file; master_process;
            pcre_jit;
            pid; thread_pool; timer_resolution; user; worker_\w+; working_directory; rewrite_log;
            log_(not_found|subrequest); uninitialized_variable_warn; status_(format|zone); zone""",
        ONLY_TUNES: r"""
            aio\w*; directio\w*; sendfile\w*; tcp_no\w+; lingering_\w+; open_\w+; http2_\w+;
            \w+_(buffers?|buffers?_size|hash_\w+|lowat|pool_size|temp_\w+); postpone_output;
            read_ahead; reset_timedout_connection; client_body_in_\w+; keepalive\w*; msie_\w+;
            (grpc|proxy)_socket_\w+; proxy_(http_version|protocol_timeout); preread_timeout;
            (brotli|gzip)_(?!types)\w+;
            (grpc_|proxy_)?ssl_session_(cache|reuse|ticket_key|timeout);
            ssl_(dhparam|early_data|handshake_timeout|prefer_server_ciphers); random""",
        DONE_BY_DEFAULT: r"""
            proxy_connect_timeout 5s; ssl_protocols TLSv1.2 TLSv1.3; ssl_preread on; server_tokens;
            real_ip_header (proxy_protocol|X-Forwarded-For); real_ip_recursive on; ntlm; etag on;
            proxy_set_header (Connection|Upgrade|X-Forwarded-(For|Proto)); proxy_half_close on;
            proxy_pass_(header|request_\w+ on); (grpc|proxy)_ssl_server_name; merge_slashes on;
            underscores_in_headers on; chunked_transfer_encoding on; ssl_session_tickets on;
            (absolute|port_in|server_name_in)_redirect; proxy_redirect default;
            server: resolve""",
        DISABLES_ABSENT_FEATURE: r"""
            (?!chunked_|etag|if_modified|max_ranges|merge_sl|proxy_pass_req|ssl_session_t|unders)\w+
            (off|0)""",
        REFINES_OTHER_LINE: r"""
            (addition|auth_(basic|request)|autoindex|charset|f4f|fancyindex|fastcgi|geoip|gunzip|hls
            |http3|image_filter|limit_(conn|rate)|lua|map|memcached|mirror|modsecurity|mp4|oidc|perl
            |proxy_(cache|store)|quic|referer|scgi|ssi|sub_filter|userid|uwsgi|xml)_\w+;
            js_(?!\w*(access|content|filter|periodic|preread))\w+; auth_jwt_(?!header|require)\w+;
            limit_req_(log_level|status 429|zone); zone_sync\w*; xslt_(?!stylesheet)\w+;
            \w+_(allow_upstream|bind_dynamic); add_trailer_inherit;
            (grpc|proxy)_(ignore_headers|next_upstream_\w+); proxy_no_cache; resolver_timeout;
            (grpc_|proxy_)?ssl_(password_file|trusted_certificate); ssl_stapling_\w+;
            (grpc|proxy)_ssl_verify_depth;
            geoip2; keyval\w*; log_format; match; mqtt(_preread)?; num_map; secure_link\w*;
            valid_referers; (override|source)_charset; recursive_error_pages; auth_delay;
            create_full_put_path; dav_access; min_delete_depth""",
    },
    SourceKind.INGRESS: {
        DONE_BY_DEFAULT: r"pathType (Prefix|ImplementationSpecific); path /$; ssl-redirect true",
        REFINES_OTHER_LINE: r"canary-\S+",
        ONLY_NAMES: r"apiVersion; kind Secret; name; type; ingressClassName; ingress.class",
    },
}


def has_no_effect(kind: SourceKind, text: str) -> bool:
    """Return whether `NO_EFFECT` lists a line; `text` has single spaces between its words."""
    return _combined_pattern(kind).match(text) is not None


@functools.cache
def _combined_pattern(kind: SourceKind) -> re.Pattern[str]:
    """Return one regular expression that matches all entries of `NO_EFFECT` for a proxy."""
    # White space before a `|` comes from wrapping a long entry, and is not part of the pattern.
    entries = re.sub(r"\s+(?=\|)", "", ";".join(NO_EFFECT[kind].values())).split(";")
    return re.compile(f"(?:{'|'.join(' '.join(entry.split()) for entry in entries)})(?: |$)")
