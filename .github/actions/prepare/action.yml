name: Prepare
description: Installs the compilers and micromamba, and restores the compiler cache.

runs:
  using: composite
  steps:
    # This is `rust-version` in Cargo.toml. A newer clippy may have new warnings.
    - shell: bash
      run: |
        rustup toolchain install 1.100 --profile default
        rustup default 1.100
        source scripts/lib/common.sh
        need_packages

    # The checks install actionlint, Node.js, Valkey and Kubernetes with micromamba.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none

    # RocksDB takes nine minutes of CPU time without the compiler cache.
    - uses: actions/cache@v4
      with:
        path: ${{ env.CCACHE_DIR }}
        key: ccache-${{ github.job }}-${{ hashFiles('Cargo.lock', 'scripts/cxx') }}
        restore-keys: ccache-${{ github.job }}-
