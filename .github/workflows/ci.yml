# All logic is in the scripts, so a contributor can run the same on any Debian: tests/ci/README.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        turn: [1, 2, 3, 4]
    container:
      image: buildpack-deps:bookworm
      # Tests make network namespaces and mounts, and leave orphans to be reaped.
      options: --privileged --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Tests run earlier releases.
          persist-credentials: false
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v5
        with:
          node-version: 26 # Debian's is too old for the clients in tests/peers/socketio.
      - uses: mamba-org/setup-micromamba@v2 # It fetches Python.
      - run: .ci/run
        env:
          CI_TURN: ${{ matrix.turn }}
          CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before || github.sha }}

  # meshlb uses private names of trio (docs/adr/0006-libraries.md), which any release may change.
  newest-trio:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/python
      # All tools are installed first, so that no later `make` has a reason to install the locked trio.
      - run: make venv .venv/.sample-installed
      - run: .venv/bin/pip install --upgrade trio
      - run: .venv/bin/pip freeze | grep '^trio==' | tee "$RUNNER_TEMP/trio"
      - run: make test
      # If a private name is gone, a node falls back to a slower way, and these tests do not pass.
      - run: make test PYTEST_ARGS=tests/runtime/net/test_direct_poll.py
        timeout-minutes: 5
      - name: Check that make has not replaced trio
        run: .venv/bin/pip freeze | grep '^trio==' | diff "$RUNNER_TEMP/trio" -

  # The packages bring their own Python and OpenSSL, so a fix of either needs a new lock.
  newest-openssl:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: docker/program/update-lock --check
