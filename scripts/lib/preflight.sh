# shellcheck shell=bash disable=SC2154
# The preflight of scripts/test: finds what cannot run here, and installs what is missing.

# skip REASON STEP[/PART]…: marks steps, or parts that their steps leave out by themselves.
skip() {
    local name
    for name in "${@:2}"; do
        will_run "${name%/*}" || continue
        if [ -n "${CI:-}" ]; then
            die "cannot skip $name in CI: $1."
        fi
        # shellcheck disable=SC2034,SC2004
        skipped[$name]=$1
        note "Skipping $name: $1."
    done
}

find_obstacles() {
    # Steps have no terminal, so sudo cannot ask for a password.
    as_root_without_password || skip "needs root or passwordless sudo" as-root
    as_root_without_password && as_root unshare --mount true 2>/dev/null ||
        skip "needs root with CAP_SYS_ADMIN" package-scripts install kubernetes
    unshare --map-root-user --mount true 2>/dev/null ||
        skip "needs user namespaces" small-disk package install clients kubernetes
    grep -qs ' lo$' /proc/net/if_inet6 || skip "needs IPv6" ipv6
    [ "$(uname -m)" = x86_64 ] || skip "the budgets are for x86-64" budgets
    # Debian 12 has no packages of these programs.
    has micromamba || skip "needs micromamba" \
        lint/actionlint redis/valkey kubernetes dependencies advisories object-storage
    has micromamba || [ -x "${LLVM_PROFDATA:-$(rustup_profdata)}" ] ||
        skip "needs micromamba or rustup's llvm-tools" package install clients kubernetes
    if will_run valkey-suite && ! scripts/checks/valkey-suite --fetch; then
        skip "needs Valkey's source: set VALKEY_SOURCE" valkey-suite
    fi
    if will_run cross && ! scripts/checks/cross --fetch; then
        skip "needs rustup's targets for ARM64" cross
    fi
    if will_run advisories && ! scripts/checks/dependencies --fetch; then
        skip "needs the RustSec database: set RUSTSEC_SOURCE" advisories
    fi
}

# A new installation of Python may be too old as well, so this comes after it.
check_python() {
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
        skip "needs Python 3.11 or newer" redis http-api examples object-storage budgets
}

install_missing() {
    local missing=()
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
    has curl || missing+=(curl)
    has openssl || missing+=(openssl)
    has redis-cli || missing+=(redis-tools)
    if will_run processes; then has qemu-x86_64 || missing+=(qemu-user); fi
    if will_run small-disk; then has ip /usr/sbin/ip || missing+=(iproute2); fi
    if will_run lint; then has micromamba shellcheck || missing+=(shellcheck); fi
    if will_run http-api; then java --version &>/dev/null || missing+=(default-jre-headless); fi
    if will_run console; then
        has "${CHROMIUM:-chromium}" chromium-browser google-chrome || missing+=(chromium)
    fi
    if will_run valkey-suite; then has tclsh || missing+=(tcl); fi
    if will_run budgets; then has valgrind || missing+=(valgrind); fi
    if will_run package; then has buildah || missing+=(buildah); fi
    need_packages "${missing[@]}"

    # Steps in the background cannot ask for a password, and apt needs its lists for downloads.
    if has apt-get && ! compgen -G '/var/lib/apt/lists/*_Packages*' >/dev/null; then
        as_root apt-get -qq update
    fi
    if will_run format clippy &&
        ! { cargo fmt --version && cargo clippy --version; } &>/dev/null; then
        has rustup || die "rustfmt or clippy is missing." "Install both for this toolchain."
        rustup component add rustfmt clippy
    fi
}

install_nextest() {
    PATH=$PATH:$target/nextest/bin:$target/tools/bin
    if has cargo-nextest; then
        return
    elif has micromamba; then
        install_programs "$target/nextest" cargo-nextest=0.9.132
    else
        install_cargo_tool cargo-nextest 0.9.132
    fi
}

# The Node.js of most distributions is too old.
install_nodejs() {
    local users=(redis http-api console examples client-node client-node-faults object-storage
        clients)
    # Without Node.js, `package` still builds what `install` and `kubernetes` need.
    will_run "${users[@]}" package || return 0
    if has_nodejs; then
        return
    elif has micromamba; then
        install_programs "$target/nodejs" nodejs=26
        PATH=$target/nodejs/bin:$PATH
    else
        skip "needs Node.js 26 or newer, or micromamba" "${users[@]}"
    fi
}

say "Checking prerequisites"
find_obstacles
install_missing
install_nextest
install_nodejs
check_python
