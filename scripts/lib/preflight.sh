# shellcheck shell=bash disable=SC2154
# The preflight of scripts/test: finds what cannot run here, and installs what is missing.

# skip REASON STEP[/PART]…: marks steps, or parts that their steps leave out by themselves.
skip() {
    local name
    for name in "${@:2}"; do
        will_run "${name%/*}" || continue
        if [ -n "${CI:-}" ]; then
            die "CI may not skip $name, which $1."
        fi
        # shellcheck disable=SC2034,SC2004
        skipped[$name]=$1
        note "Skipping $name, which $1."
    done
}

find_obstacles() {
    if will_run package-scripts install kubernetes &&
        ! as_root unshare --mount true 2>/dev/null; then
        skip "needs root with CAP_SYS_ADMIN" package-scripts install kubernetes
    fi
    unshare --map-root-user --mount true 2>/dev/null ||
        skip "needs user namespaces" processes/small_disk package install clients kubernetes
    # Debian 12 has no packages of these programs.
    has micromamba ||
        skip "needs micromamba for its installation" lint/actionlint redis/valkey kubernetes
    if [ -z "$(last_release)" ] && compgen -G 'tests/releases/[0-9]*' >/dev/null &&
        [ "$(git rev-parse --is-shallow-repository 2>/dev/null)" != false ]; then
        skip "needs the whole history of git" update compatibility
    fi
    if will_run valkey-suite && ! scripts/checks/valkey-suite --fetch; then
        skip "needs Valkey's source: set VALKEY_SOURCE" valkey-suite
    fi
}

# A new installation of Python or Node.js may be too old as well, so this comes after it.
check_versions() {
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
        skip "needs Python 3.11 or newer" redis-py redis http-api
    node -e 'process.exit(parseInt(process.versions.node) < 18 ? 1 : 0)' 2>/dev/null ||
        skip "needs Node.js 18 or newer" redis http-api console
}

install_missing() {
    local missing=()
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
    has curl || missing+=(curl)
    has openssl || missing+=(openssl)
    has redis-cli || missing+=(redis-tools)
    if will_run lint; then has micromamba shellcheck || missing+=(shellcheck); fi
    if will_run redis http-api console; then has npm || missing+=(nodejs npm); fi
    if will_run http-api; then java --version &>/dev/null || missing+=(default-jre-headless); fi
    if will_run console; then
        has "${CHROMIUM:-chromium}" chromium-browser google-chrome || missing+=(chromium)
    fi
    if will_run valkey-suite; then has tclsh || missing+=(tcl); fi
    if will_run package; then has buildah || missing+=(buildah); fi
    need_packages "${missing[@]}"

    # Steps in the background cannot ask for a password, and apt needs its lists for downloads.
    if has apt-get && ! compgen -G '/var/lib/apt/lists/*_Packages*' >/dev/null; then
        as_root apt-get -qq update
    fi
    if will_run format clippy &&
        ! { cargo fmt --version && cargo clippy --version; } &>/dev/null; then
        has rustup || die "rustfmt or clippy is missing." "Install this Rust's packages of both."
        rustup component add rustfmt clippy
    fi
}

# announce STEP FOLDER TOOLS: names the tools that a step will install into target/FOLDER.
announce() {
    if will_run "$1" && [ ! -e "$target/$2" ]; then note "$1 will install $3 into target/$2."; fi
}

preflight() {
    say "Checking this machine"
    find_obstacles
    announce lint ruff "Ruff"
    announce deploy check-deploy "two schema validators"
    announce processes tmp/object-storage "moto, an S3 server,"
    announce redis-py redis "Redis clients for Python, and frameworks that use them,"
    announce redis redis/node "Redis clients for Node.js"
    announce http-api http-api "Schemathesis and three client generators"
    announce console console-tests "TypeScript and Playwright"
    has promtool || announce alerts monitoring "promtool"
    has nginx /usr/sbin/nginx || announce nginx nginx "nginx"
    if has micromamba; then
        announce site mdbook "mdBook"
    else
        announce site tools/bin/mdbook "mdBook, compiled from source,"
    fi
    announce compatibility tools "cargo-semver-checks"
    announce package tools "cargo-about and cargo-cyclonedx"
    announce kubernetes kubernetes "Kubernetes, etcd and CoreDNS"
    if will_run install; then note "install needs QEMU, mmdebstrap and Podman from apt."; fi
    if will_run kubernetes; then note "kubernetes needs containerd and network tools from apt."; fi
    install_missing
    check_versions
}
