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
        turn: [1, 2, 3]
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
      - run: .ci/run
        env:
          CI_TURN: ${{ matrix.turn }}
          CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before || github.sha }}
