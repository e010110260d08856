# What the builds of the wheels and of the archive share. They source it in the repository's root.

# The oldest glibc for which all dependencies have wheels.
readonly glibc=2.28
readonly archive_python=3.15
readonly toolchain=$PWD/build/toolchain
readonly tools=$toolchain/tools/bin
machine=$(uname -m)
version=$("${PYTHON:-python3}" -c 'from meshlb.version import current_version as v; print(v())')
work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT
umask 022
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore

fail() { echo "$0: $*" >&2; exit 1; }

# Installs packages into the new folder $1.
from_conda_forge() {
    command -v micromamba >/dev/null ||
        fail "micromamba is needed to fetch Python from conda-forge; install it into PATH"
    micromamba create --quiet --yes --no-pyc --override-channels --channel conda-forge \
        --prefix "$@" </dev/null
}

# Installs packages into the toolchain's folder $1, unless an earlier build has done so.
provide() {
    local folder=$toolchain/$1
    shift
    [ ! -e "$folder/.complete" ] || return 0
    rm -rf "$folder"
    from_conda_forge "$folder" "$@"
    touch "$folder/.complete"
}

provide_tools() {
    [ -x "$tools/pip" ] || "${PYTHON:-python3}" -m venv --clear "$toolchain/tools"
    "$tools/pip" install --quiet --no-compile --require-hashes --only-binary=:all: \
        --requirement docker/locks/tool-requirements.txt
    "$tools/pip" download --quiet --require-hashes --only-binary=:all: \
        --requirement docker/locks/build-requirements.txt --dest "$work/build-requirements"
}

# Runs a command that builds meshlb. pip checks no hashes of what it fetches for a build, so it may
# take only the files that `provide_tools` has checked.
with_locked_build_requirements() {
    PIP_NO_INDEX=1 PIP_FIND_LINKS=$work/build-requirements "$@"
}
