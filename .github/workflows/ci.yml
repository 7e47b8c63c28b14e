# Runs .ci/run for each change. All checks are in scripts/test, so that they also run on a laptop.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      CCACHE_DIR: /home/runner/.cache/ccache
    steps:
      - uses: actions/checkout@v5

      # A fixed version, because a newer clippy may have new warnings.
      - name: Install Rust
        run: |
          rustup toolchain install 1.95 --profile default
          rustup default 1.95

      # scripts/checks/lint and scripts/checks/redis install programs with micromamba.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none

      # RocksDB takes 13 minutes of CPU time without the compiler cache.
      - uses: actions/cache@v4
        with:
          path: ${{ env.CCACHE_DIR }}
          key: ccache-${{ hashFiles('Cargo.lock', 'scripts/cc', 'scripts/cxx') }}
          restore-keys: ccache-

      - run: .ci/run
