# Runs .ci/run for each change, and with --all once a week. The tests are in scripts/test, so that
# they also run on a laptop.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CCACHE_DIR: /home/runner/.cache/ccache

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/prepare
      # A test mounts a small volume in a user namespace.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run

  all:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    # Packages from a newer system would need a newer glibc.
    runs-on: ubuntu-22.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          # Two steps need the tag of the last release.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: ./.github/actions/prepare
      - run: sudo apt-get install --yes debian-archive-keyring
      - run: .ci/run --all
      - if: ${{ !cancelled() }}
        run: scripts/fresh-seeds 30

  other-systems:
    strategy:
      fail-fast: false
      matrix:
        # aarch64-apple-darwin and aarch64-unknown-linux-gnu
        os: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    env:
      CCACHE_DIR: /tmp/ccache
    steps:
      - uses: actions/checkout@v5
      - if: runner.os == 'macOS'
        run: brew install ccache
      - run: scripts/quickstart --check
      - run: scripts/test

  doc:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/prepare
      - run: cargo doc --workspace --no-deps --locked
        env:
          RUSTDOCFLAGS: -D warnings
