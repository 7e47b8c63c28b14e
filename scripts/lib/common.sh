# shellcheck shell=bash
# Functions for the other scripts: messages, and the installation of build dependencies. Source this
# file, do not run it. It needs `set -euo pipefail`, and changes to the root of the repository.
# What the quickstart and the fast tests call must work with the bash 3.2 and BSD tools of macOS.

# The oldest Rust that builds the workspace. Keep it equal to `rust-version` in Cargo.toml.
readonly rust_minor_min=100

# Relative paths in the caller's arguments are relative to this folder.
readonly caller_dir=$PWD
# The binary to use instead of building one.
binary=${QUORATE_BINARY:-}
case $binary in '' | /*) ;; *) binary=$caller_dir/$binary ;; esac
unset QUORATE_BINARY

cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit 1
# Makes `set -e` apply inside $(...). Bash 3.2 lacks the option.
shopt -s inherit_errexit 2>/dev/null || true

# Messages go to standard error: a heading, a detail, and an error that ends the script. Only
# results go to standard output.
say() { printf '\n==> %s\n' "$*" >&2; }
note() { printf '    %s\n' "$*" >&2; }
die() {
    printf '\nerror: %s\n' "$1" >&2
    shift
    [ $# -eq 0 ] || printf '       %s\n' "$@" >&2
    exit 1
}

# Makes the servers and gateways that this script starts require no token, and create buckets on
# their first write. For checks and benchmarks that are about something else.
use_open_settings() { export QUORATE_HTTP_AUTHENTICATION=none QUORATE_AUTO_CREATE_BUCKETS=true; }

# Whether any of these programs is installed.
has() { command -v "$@" >/dev/null 2>&1; }

# Runs a command as root.
as_root() {
    if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi
}

# Checks that cargo and rustc are installed and new enough. Fails with instructions if not.
need_rust() {
    # rustup installs cargo here. A shell that is older than the installation lacks it in its PATH.
    if ! command -v cargo >/dev/null 2>&1 && [ -x "${CARGO_HOME:-$HOME/.cargo}/bin/cargo" ]; then
        PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
    fi
    command -v cargo >/dev/null 2>&1 || die "Rust is not installed (no cargo on the PATH)." \
        "Install it (https://www.rust-lang.org/tools/install), and run this script again."
    local version minor
    version=$(rustc --version) ||
        die "cargo is installed, but rustc failed to run." "Try: rustup default stable"
    minor=$(sed -n 's/^rustc 1\.\([0-9]*\).*/\1/p' <<<"$version")
    if [ -z "$minor" ] || [ "$minor" -lt "$rust_minor_min" ]; then
        die "Rust 1.$rust_minor_min or newer is required (found $version)." \
            "Update it with: rustup update stable" \
            "If rustup is missing, see https://www.rust-lang.org/tools/install"
    fi
}

# Whether bindgen will find libclang and clang's own headers. On macOS, they come with the compiler.
has_libclang() {
    if [ -n "${LIBCLANG_PATH:-}" ] || [ "$(uname)" = Darwin ]; then return 0; fi
    any_exists /usr/{lib,lib64,local/lib,lib/llvm-*/lib,lib/*-linux-gnu}/libclang{,-[0-9]*}.so* &&
        any_exists /usr/{lib,lib64,local/lib,lib/llvm-*/lib}/clang/*/include/stddef.h
}

any_exists() { [ -n "$(ls -d "$@" 2>/dev/null)" ]; }

# Whether this script can install packages itself.
can_use_apt() {
    has apt-get && { as_root_without_password || { has sudo && [ -t 0 ]; }; }
}

as_root_without_password() { [ "$(id -u)" -eq 0 ] || sudo -kn true 2>/dev/null; }

# Installs the missing build dependencies, and the packages in the arguments.
# shellcheck disable=SC2120
need_packages() {
    c++ --version &>/dev/null || set -- "$@" g++
    has_libclang || set -- "$@" libclang-dev
    if can_use_apt; then
        has clang++ || set -- "$@" clang
        has ccache || set -- "$@" ccache
    elif ! has ccache; then
        note "Without ccache, each cargo profile recompiles RocksDB. Install it with:"
        note "$(install_command ccache)"
    fi
    install_packages "$@"
}

# Installs the tools that are missing, from packages with the same names.
need_tools() {
    local tool
    for tool; do has "$tool" || install_packages "$tool"; done
}

# Prints the command that installs these Debian packages, or their equivalents, on this system.
install_command() {
    if has apt-get; then
        echo "sudo apt-get update && sudo apt-get install $*"
    elif has dnf; then
        echo "sudo dnf install $*" | sed 's/g++/gcc-c++/; s/libclang-dev/clang-devel/; s/-venv//
            s/redis-tools/redis/; s/default-jre/java/; s/shellcheck/ShellCheck/'
    elif [ "$(uname)" = Darwin ] && [ "$*" = g++ ]; then
        echo "xcode-select --install"
    elif has brew || [ "$(uname)" = Darwin ]; then
        echo "brew install $*" | sed 's/g++/gcc/; s/libclang-dev/llvm/'
    else
        echo "your package manager (Debian's package names: $*)"
    fi
}

# Installs Debian packages with apt, or fails with the command that the user has to run.
install_packages() {
    [ $# -gt 0 ] || return 0
    can_use_apt || die "required packages are missing. Install them with:" "$(install_command "$@")"
    say "Installing $*"
    local log
    log=$(mktemp)
    if ! { as_root apt-get update &&
        as_root env DEBIAN_FRONTEND=noninteractive \
            apt-get -o DPkg::Lock::Timeout=600 install -y --no-install-recommends \
            "$@"; } </dev/null 2>&1 |
        tee "$log" | sed -u -n 's/^\(Get:[^ ]*\|Setting up\) .*/    &/p' | cut -c 1-100 >&2; then
        tail -n 30 "$log" >&2
        rm -f "$log"
        die "apt-get failed; see its output above."
    fi
    rm -f "$log"
}

# install_programs DIR PACKAGE=VERSION…: installs programs that Debian 12 lacks into DIR/bin, unless
# they are there already. It starts no service, and needs no root.
install_programs() {
    local dir=$1
    shift
    [ "$(cat "$dir/installed" 2>/dev/null)" != "$*" ] || return 0
    command -v micromamba >/dev/null 2>&1 ||
        die "micromamba is not installed." "Install it, and run this script again."
    say "Installing $*"
    rm -rf "$dir"
    micromamba create --quiet --yes --prefix "$dir" --channel conda-forge "$@" >&2 ||
        die "micromamba failed to install $*."
    printf '%s\n' "$*" >"$dir/installed"
}

# install_python_tools DIR PACKAGE==VERSION…: the same for programs in Python.
install_python_tools() {
    local dir=$1
    shift
    [ "$(cat "$dir/installed" 2>/dev/null)" != "$*" ] || return 0
    say "Installing $*"
    python3 -m venv --clear "$dir" >&2 || die "failed to create a Python virtual environment." \
        "On Debian, run: apt-get install -y python3-venv"
    "$dir/bin/pip" install --quiet --disable-pip-version-check "$@"
    printf '%s\n' "$*" >"$dir/installed"
}

# install_python_client_tools DIR [PACKAGE…]: the same, with what crates/client-python needs.
install_python_client_tools() {
    install_python_tools "$@" aiohappyeyeballs==2.7.1 certifi==2026.10.19.post1 httptools==0.9.0 \
        python-socks==3.2.2
}

# install_cargo_tool NAME VERSION [OPTION…]: builds a tool into target/tools/bin, unless it is there
# already. It is a debug build, because optimising all crates takes longer than most tools run.
install_cargo_tool() {
    local dir
    dir=$(target_dir)/tools
    [ ! -x "$dir/bin/$1" ] || return 0
    say "Installing $1 $2"
    CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --debug --locked --root "$dir" \
        --target-dir "$dir/build" "$1@$2" "${@:3}"
}

# Prints the path that llvm-profdata has if rustup's llvm-tools component is installed.
rustup_profdata() { echo "$(dirname "$(rustc --print target-libdir)")/bin/llvm-profdata"; }

# The Rust client, and the other crates of this workspace that it needs.
client_crates() {
    cargo tree --package quorate-client --edges normal --prefix none --locked |
        sed -n 's, v.* (/.*,,p' | sort -u
}

# Prints the revision of the last release that has samples: its newest tag, or else the commit on
# which the samples were recorded. Fails without either. Prints nothing if there are no samples.
# The samples of the current version do not count, because it would be compared with itself.
last_release() {
    local current minor tag file commit
    current=$(version)
    minor=$(printf '%s\n' tests/releases/* | sed "/\/${current%-dev}$/d" |
        sed -n 's,^tests/releases/\([0-9]*\.[0-9]*\)\.0$,\1,p' | sort -V | tail -n 1)
    [ -n "$minor" ] || return 0
    # The filter leaves out pre-releases, such as v0.2.0-rc1.
    tag=$(git tag --list "v$minor.*" | sed -n '/^v[0-9.]*$/p' | sort -V | tail -n 1)
    if [ -n "$tag" ]; then
        printf '%s\n' "$tag"
        return 0
    fi
    file=tests/releases/$minor.0/commit
    commit=$(cat "$file" 2>/dev/null) || commit=''
    [[ $commit =~ ^[0-9a-f]{40,}$ ]] && git cat-file -e "$commit^{commit}" 2>/dev/null ||
        die "release $minor not found: no tag v$minor.0, and no known commit in $file." \
            "Get the full history with: git fetch --tags (add --unshallow in a shallow clone)"
    printf '%s\n' "$commit"
}

# Packages the clients for Rust and Python into a directory.
package_clients() {
    local out=$1 work crates
    work=$(target_dir)/clients
    mapfile -t crates < <(client_crates)
    rm -rf "$work/package"
    cargo package --quiet --locked --no-verify --allow-dirty --target-dir "$work" \
        "${crates[@]/#/--package=}"
    cp "$work"/package/*.crate "$out"
    install_python_tools "$work/python" hatchling==1.33.0
    (cd crates/client-python && "$work/python/bin/hatchling" build --directory "$out" >/dev/null)
}

# Whether Node.js 26 or newer and npm are installed.
has_nodejs() { has npm && node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)'; }

# Installs the dependencies and tools of the Node.js client, unless they match its lock file.
install_node_client() {
    local dir=crates/client-node
    ! cmp -s $dir/package-lock.json $dir/node_modules/installed || return 0
    has_nodejs || die "Node.js 26 or newer is required." "Install it, and run this script again."
    say "Installing the packages of $dir"
    npm --prefix $dir ci --loglevel error >&2
    cp $dir/package-lock.json $dir/node_modules/installed
}

# The version of the workspace.
version() { sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml; }

# The directory of cargo's build output.
target_dir() {
    cargo metadata --format-version 1 --no-deps | sed 's/.*"target_directory":"\([^"]*\)".*/\1/'
}

# Prints the elapsed time and RocksDB's progress, which cargo does not show, until it is killed. It
# gives no estimate, because the parts differ in size and share the CPUs with other crates.
show_build_progress() {
    local start=$SECONDS parts
    while sleep 60 &>/dev/null && kill -0 $$ 2>/dev/null; do
        # The unity build of scripts/cxx leaves all objects empty but one per part.
        parts=$(find "$1"/build/librocksdb-sys -name '*.o' -size +100k -newer "$1/.started" \
            2>/dev/null | grep -c .) || parts=
        note "$(((SECONDS - start) / 60)) min elapsed${parts:+; RocksDB: $parts of 4 parts compiled}"
    done
}

# Builds the release binary and prints its path. Arguments go to cargo.
build_release() {
    local dir progress code=0
    dir=$(target_dir)/release || return 1
    if [ ! -x "$dir/quorate" ]; then
        note "The first build compiles about 300 crates and RocksDB, and then Quorate itself."
        note "It takes 15 to 25 minutes on two cores; this host has $(getconf _NPROCESSORS_ONLN)."
    fi
    mkdir -p "$dir" && touch "$dir/.started"
    # The progress must not hold standard output open, because the caller reads it to its end.
    show_build_progress "$dir" >&2 &
    progress=$!
    cargo build --release --locked -p quorate-cli "$@" >&2 || code=1
    { kill "$progress" && wait "$progress"; } 2>/dev/null || true
    [ $code -eq 0 ] && printf '%s\n' "$dir/quorate"
}

# Cargo's arguments for all tests of the longer tiers.
readonly all_tests=(--locked --workspace --features long-tests)

# Builds the binaries with optimisation and runtime checks. Selecting tests too enables the same
# features as in `cargo test`, so that no crate is compiled twice.
build_checked() { cargo build "${all_tests[@]}" --profile checked --bins --test seeds; }

# Prints the path of the binary in QUORATE_BINARY. If that is not set, builds the release binary
# with these arguments for cargo.
find_or_build() {
    if [ -z "$binary" ]; then
        need_rust
        need_packages
        say "Building the release binary"
        build_release "$@"
    elif [ -x "$binary" ]; then
        printf '%s\n' "$binary"
    else
        die "QUORATE_BINARY is not an executable file: $binary"
    fi
}

# Prints the pattern for a socket with this local port in /proc/net/udp.
udp_port_pattern() { printf '^ *[0-9]*: [0-9A-F]*:%04X ' "$1"; }

# Whether nothing listens on this TCP port.
port_is_free() { ! (: <"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# Reserves a port until this script exits. Fails if another running script has claimed it too.
reserve_port() {
    local dir=/tmp/quorate-ports-$UID claim
    mkdir -p "$dir" && touch "$dir/$1.$$" || return 1
    for claim in "$dir/$1".*; do
        [ "${claim##*.}" != $$ ] || continue
        ! kill -0 "${claim##*.}" 2>/dev/null || return 1
        rm -f "$claim"
    done
}

# Reserves the ports BASE+1 to BASE+COUNT, and prints BASE. Other tests use ports from 9800.
free_base_port() {
    local count=$1 base port
    for ((base = 7400; base + count < 9800; base += 10)); do
        for ((port = base + 1; port <= base + count; port++)); do
            # The nodes of a machine use their ports only for UDP.
            ! grep -qs "$(udp_port_pattern "$port")" /proc/net/udp{,6} || continue 2
            port_is_free "$port" && reserve_port "$port" || continue 2
        done
        printf '%s\n' "$base"
        return 0
    done
    die "failed to find $count consecutive free ports between 7400 and 9800."
}

# Stops the processes in the caller's array `pids`, with SIGKILL after ten seconds.
stop_all() {
    local pid waited=0
    for pid in "${pids[@]}"; do kill -TERM "$pid" 2>/dev/null || true; done
    for pid in "${pids[@]}"; do
        while kill -0 "$pid" 2>/dev/null; do
            [ $waited -lt 100 ] || { kill -KILL "$pid" 2>/dev/null || true; break; }
            sleep 0.1
            waited=$((waited + 1))
        done
        wait "$pid" 2>/dev/null || true
    done
    pids=()
}
