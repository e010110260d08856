# What the builds of the packages share. They source it in the repository's root.

# The oldest glibc for which all dependencies have wheels.
readonly glibc=2.28
readonly python_release=3.15
readonly toolchain=$PWD/build/toolchain
readonly python=$toolchain/python/bin/python
readonly tools=$toolchain/tools/bin
# docker/program/build makes this tree, and the archive and the Debian package wrap it.
readonly program=$PWD/build/program
machine=$(uname -m)
readonly lock=docker/program/linux-${machine/x86_/}.lock
work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT
umask 022
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore

fail() { echo "$0: $*" >&2; exit 1; }
quietly() { "$@" >"$work/log" 2>&1 || { cat "$work/log" >&2; return 1; }; }

require_micromamba() {
    command -v micromamba >/dev/null ||
        fail "micromamba is needed to fetch Python from conda-forge; install it into PATH"
}

# Installs the locked packages into the new folder $1. micromamba stops at a file with another hash.
install_locked() {
    local server
    require_micromamba
    [ -f "$lock" ] || fail "the packages are built only for x86_64 and aarch64, not for $machine"
    # The lock names no server, so that each machine can use its own mirror.
    server=$(micromamba config list channel_alias --all | sed -n 's/^channel_alias: //p')
    { echo @EXPLICIT; sed "/^#/d; s|^|${server%/}/conda-forge/|" "$lock"; } >"$work/explicit.txt"
    quietly micromamba create --yes --no-pyc --file "$work/explicit.txt" --prefix "$@" </dev/null
}

# Provides `python`, and the old glibc next to it, unless an earlier build has done so by this lock.
provide_python() {
    if cmp --silent "$lock" "$toolchain/lock"; then return 0; fi
    rm -rf "$toolchain"
    install_locked "$toolchain/python"
    cp "$lock" "$toolchain/lock"
}

provide_tools() {
    provide_python
    [ -x "$tools/pip" ] || "$python" -m venv --clear "$toolchain/tools"
    quietly "$tools/pip" install --no-compile --require-hashes --only-binary=:all: \
        --requirement docker/locks/tool-requirements.txt
    quietly "$tools/pip" download --require-hashes --only-binary=:all: \
        --requirement docker/locks/build-requirements.txt --dest "$work/build-requirements"
}

# Runs a command that builds meshlb. pip checks no hashes of what it fetches for a build, so it may
# take only the files that `provide_tools` has checked.
with_locked_build_requirements() {
    PIP_NO_INDEX=1 PIP_FIND_LINKS=$work/build-requirements "$@"
}

# Copies the tree that all packages share to the new folder $1.
copy_program() {
    [ -d "$program" ] || fail "build/program is missing; run: make program"
    mkdir -p "$(dirname "$1")"
    cp --archive "$program" "$1" # Bytecode is valid only with the timestamps of its sources.
}

copy_manual() {
    cp --parents --recursive docs/{*.md,adr,examples,images,monitoring,reference,openapi.json} \
        protocol/{*.md,spec} UPGRADING.md "$1"
}
