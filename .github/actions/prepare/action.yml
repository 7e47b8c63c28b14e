name: Prepare
description: Installs the compilers and micromamba, and restores the compiler cache.

inputs:
  rust:
    description: The version of Rust. It is fixed, because a newer clippy may have new warnings.
    default: "1.95"

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        rustup toolchain install ${{ inputs.rust }} --profile default
        rustup default ${{ inputs.rust }}
        source scripts/lib/common.sh
        need_packages

    # The checks install actionlint, Valkey and Kubernetes with micromamba.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none

    # RocksDB takes nine minutes of CPU time without the compiler cache.
    - uses: actions/cache@v4
      with:
        path: ${{ env.CCACHE_DIR }}
        key: ccache-${{ github.job }}-${{ hashFiles('Cargo.lock', 'scripts/cxx') }}
        restore-keys: ccache-${{ github.job }}-
