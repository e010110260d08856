#!/bin/sh
# Writes this container's configuration from the mounted template, then becomes the node.
#
# NODE_NAME and NODE_ADDRESS, in the template as ${NODE_NAME} and ${NODE_ADDRESS}, default to the
# container's host name and its first address. TEMPLATE and CONFIG say where to read and write.
#
# If the container's address is IPv6, it is put in brackets wherever a port follows, and `0.0.0.0:`
# in the template becomes `[::]:`. A port for which the template has both stays as it is, but loses
# its listener at `[::]` if IPV6 is `no`. That is the default on a kernel without IPv6.
set -eu

template=${TEMPLATE:-/etc/meshlb/node.toml}
config=${CONFIG:-/run/meshlb/node.toml}
name=${NODE_NAME:-$(hostname)}
address=${NODE_ADDRESS:-$(hostname -i | cut -d ' ' -f 1)}
ipv6=${IPV6:-$([ -e /proc/net/if_inet6 ] && echo yes || echo no)}

# Escapes the characters that are special in a replacement of `sed`.
literally() {
    printf '%s' "$1" | sed 's/[\\&|]/\\&/g'
}

# Prints the template for the IP families of this container. The first pass finds the ports.
for_families() {
    awk -v everywhere="$1" -v ipv6="$ipv6" -v quote="[\"']" '
        function port_at(host,  found) {
            if ($0 ~ /^[ \t]*#/ || !match($0, quote host ":[0-9]+")) return ""
            found = substr($0, RSTART, RLENGTH)
            sub(/.*:/, "", found)
            return found
        }
        FNR == 1 { table = 0 }
        /^[ \t]*\[/ && !/^[ \t]*\[+listener\./ { table++ }
        NR == FNR {
            if ((port = port_at("0[.]0[.]0[.]0")) != "") four[port]
            if ((port = port_at("\\[::\\]")) != "") { six[port]; port_of[table] = port }
            next
        }
        ipv6 == "no" && (port_of[table] in four) { next }
        !(port_at("0[.]0[.]0[.]0") in six) {
            gsub(/"0\.0\.0\.0:/, "\"" everywhere ":")
            gsub("\0470[.]0[.]0[.]0:", "\047" everywhere ":")
        }
        { print }
    ' "$template" "$template"
}

if [ -f "$template" ]; then
    everywhere=0.0.0.0
    case $address in
        \[*\]) everywhere='[::]' ;;
        *:*) everywhere='[::]' address="[$address]" ;;
    esac
    bare=${address#\[}
    text=$(for_families "$everywhere")
    (umask 027 && : >"$config") # The file may hold secrets.
    printf '%s\n' "$text" | sed -e "s|\${NODE_NAME}|$(literally "$name")|g" \
        -e "s|\[\${NODE_ADDRESS}\]|\${NODE_ADDRESS}|g" \
        -e "s|\${NODE_ADDRESS}:|$(literally "$address"):|g" \
        -e "s|\${NODE_ADDRESS}|$(literally "${bare%\]}")|g" >"$config"
fi

exec "$@"
