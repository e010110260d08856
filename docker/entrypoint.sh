#!/bin/sh
# Writes this container's configuration from the mounted template, then becomes the node.
#
# NODE_NAME and NODE_ADDRESS, in the template as ${NODE_NAME} and ${NODE_ADDRESS}, default to the
# container's host name and its first address. TEMPLATE and CONFIG say where to read and write.
#
# If the container's address is IPv6, it is put in brackets wherever a port follows, and `0.0.0.0:`
# in the template becomes `[::]:`.
set -eu

template=${TEMPLATE:-/etc/meshlb/node.toml}
config=${CONFIG:-/run/meshlb/node.toml}
name=${NODE_NAME:-$(hostname)}
address=${NODE_ADDRESS:-$(hostname -i | cut -d ' ' -f 1)}

# Escapes the characters that are special in a replacement of `sed`.
literally() {
    printf '%s' "$1" | sed 's/[\\&|]/\\&/g'
}

if [ -f "$template" ]; then
    everywhere=0.0.0.0
    case $address in
        \[*\]) everywhere='[::]' ;;
        *:*) everywhere='[::]' address="[$address]" ;;
    esac
    bare=${address#\[}
    sed -e "s|\${NODE_NAME}|$(literally "$name")|g" \
        -e "s|\[\${NODE_ADDRESS}\]|\${NODE_ADDRESS}|g" \
        -e "s|\${NODE_ADDRESS}:|$(literally "$address"):|g" \
        -e "s|\${NODE_ADDRESS}|$(literally "${bare%\]}")|g" \
        -e "s|\([\"']\)0\.0\.0\.0:|\1$everywhere:|g" "$template" >"$config"
fi

exec "$@"
