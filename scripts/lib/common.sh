# shellcheck shell=bash
# Functions for the other scripts: messages, and the installation of build dependencies. Source this
# file, do not run it. It needs `set -euo pipefail`, and changes to the root of the repository.

# The oldest Rust that builds the workspace. Keep it equal to `rust-version` in Cargo.toml.
readonly rust_minor_min=89
# The CPU time of a release build without caches.
readonly build_cpu_minutes=28

# Relative paths in the caller's arguments are relative to this folder.
readonly caller_dir=$PWD
# The binary to use instead of building one.
binary=${QUORATE_BINARY:-}
case $binary in '' | /*) ;; *) binary=$caller_dir/$binary ;; esac
unset QUORATE_BINARY

cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit 1
# Without this option, `set -e` has no effect inside $(...), and a failed build would go unnoticed.
shopt -s inherit_errexit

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
        die "cargo is installed, but rustc does not run." "Try: rustup default stable"
    minor=$(sed -n 's/^rustc 1\.\([0-9]*\).*/\1/p' <<<"$version")
    if [ -z "$minor" ] || [ "$minor" -lt "$rust_minor_min" ]; then
        die "Rust 1.$rust_minor_min or newer is needed; this is $version." \
            "Update it with: rustup update stable" \
            "If rustup is missing, see https://www.rust-lang.org/tools/install"
    fi
}

# Whether bindgen will find libclang and the compiler's own headers. It needs libclang.so, not
# libclang-cpp.so, and also clang's stddef.h.
has_libclang() {
    [ -z "${LIBCLANG_PATH:-}" ] || return 0
    local found dir lib=false
    for dir in /usr/lib/llvm-*/lib /usr/lib/*-linux-gnu /usr/lib /usr/lib64 /usr/local/lib; do
        for found in "$dir"/libclang.so* "$dir"/libclang-[0-9]*.so*; do
            [ ! -e "$found" ] || lib=true
        done
    done
    $lib || return 1
    for found in /usr/lib/llvm-*/lib/clang/*/include/stddef.h /usr/lib/clang/*/include/stddef.h \
        /usr/lib64/clang/*/include/stddef.h /usr/local/lib/clang/*/include/stddef.h; do
        [ ! -e "$found" ] || return 0
    done
    return 1
}

# Installs the missing packages that RocksDB's build needs, and those in the arguments.
# shellcheck disable=SC2120
need_packages() {
    local missing=("$@")
    command -v g++ >/dev/null 2>&1 || missing+=(g++)
    command -v clang++ >/dev/null 2>&1 || missing+=(clang)
    command -v ccache >/dev/null 2>&1 || missing+=(ccache)
    has_libclang || missing+=(libclang-dev)
    install_packages "${missing[@]}"
}

# Installs the tools that are missing, from packages with the same names.
need_tools() {
    local tool missing=()
    for tool in "$@"; do
        command -v "$tool" >/dev/null 2>&1 || missing+=("$tool")
    done
    install_packages "${missing[@]}"
}

# Installs packages. If apt does not exist or may not be used, it prints the command to type instead.
install_packages() {
    [ $# -gt 0 ] || return 0
    local missing=("$@")
    local may_install=true
    if ! command -v apt-get >/dev/null 2>&1; then
        may_install=false
    elif [ "$(id -u)" -ne 0 ]; then
        if ! command -v sudo >/dev/null 2>&1 || { [ ! -t 0 ] && ! sudo -n true 2>/dev/null; }; then
            may_install=false
        fi
    fi
    if ! $may_install; then
        case ${missing[*]} in
        ccache | clang | 'clang ccache')
            note "Not installed: ${missing[*]}. RocksDB compiles more slowly without clang."
            note "Without ccache, it is compiled again for every clone and profile."
            return 0
            ;;
        esac
    fi
    if ! command -v apt-get >/dev/null 2>&1; then
        die "these packages, as Debian names them, are missing: ${missing[*]}" \
            "Install them with this system's package manager, and run this script again."
    fi
    if ! $may_install; then
        die "packages are missing, and only root can install them. Type:" \
            "apt-get update && apt-get install -y ${missing[*]}"
    fi
    say "Installing ${missing[*]}"
    local log
    log=$(mktemp)
    if ! { as_root apt-get update &&
        as_root env DEBIAN_FRONTEND=noninteractive \
            apt-get -o DPkg::Lock::Timeout=600 install -y --no-install-recommends \
            "${missing[@]}"; } </dev/null 2>&1 |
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
    micromamba create --quiet --yes --prefix "$dir" --channel conda-forge "$@" >&2
    printf '%s\n' "$*" >"$dir/installed"
}

# install_python_tools DIR PACKAGE==VERSION…: the same for programs in Python.
install_python_tools() {
    local dir=$1
    shift
    [ "$(cat "$dir/installed" 2>/dev/null)" != "$*" ] || return 0
    say "Installing $*"
    python3 -m venv --clear "$dir" >&2 || die "Python cannot create a virtual environment." \
        "On Debian, type: apt-get install -y python3-venv"
    "$dir/bin/pip" install --quiet --disable-pip-version-check "$@"
    printf '%s\n' "$*" >"$dir/installed"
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

# The Rust client, and the other crates of this workspace that it needs.
client_crates() {
    cargo tree --package quorate-client --edges normal --prefix none --locked |
        sed -n 's, v.* (/.*,,p' | sort -u
}

# Prints the tag of the last release, or nothing if there is none.
last_release() { git tag --list 'v[0-9]*' --sort=-version:refname | sed -n 1p; }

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

# The version of the workspace.
version() { sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml; }

# The directory of cargo's build output.
target_dir() {
    cargo metadata --format-version 1 --no-deps | sed 's/.*"target_directory":"\([^"]*\)".*/\1/'
}

# Prints every 15 seconds how much of RocksDB is compiled, because cargo does not. Runs until it is
# killed.
show_rocksdb_progress() {
    local out=$1/build began=$2 sources all compiled left started=
    while sleep 15; do
        # On a new machine, cargo downloads the sources first.
        # shellcheck disable=SC2012  # cargo's folders have plain names
        sources=$(ls -t \
            "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/librocksdb-sys-*/rocksdb_lib_sources.txt \
            2>/dev/null | head -n 1) || continue
        all=$(($(wc -l <"$sources") / $(sed -n 's/^files_per_unit=//p' scripts/cxx) + 1))
        # The unity build leaves all objects empty but one for each unit.
        compiled=$(find "$out" -path '*/librocksdb-sys-*' -name '*.o' -size +100k -newer "$began" \
            2>/dev/null | wc -l) || continue
        [ "$compiled" -gt 0 ] && [ "$compiled" -lt "$all" ] || continue
        started=${started:-$((SECONDS - 45))}
        left=$(((SECONDS - started) * (all - compiled) / compiled / 60 + 1))
        note "RocksDB: $compiled of $all parts, about $left minutes left. Quorate follows."
    done
}

# Builds the release binary and prints its path. With `-p PACKAGE`, it builds that package too.
build_release() {
    local target began progress code=0
    target=$(target_dir) || return 1
    if [ ! -x "$target/release/quorate" ]; then
        # The largest crates wait for each other, however many cores there are.
        local minutes=$((build_cpu_minutes / $(nproc) + 1))
        note "The first build compiles about 300 crates, RocksDB, and then Quorate itself."
        note "Expect about $((minutes > 6 ? minutes : 6)) minutes on these $(nproc) cores."
        note "RocksDB is a third of that. Later builds get it from ccache."
    fi
    began=$(mktemp)
    # The progress must not hold standard output open, because the caller reads it to its end.
    show_rocksdb_progress "$target/release" "$began" >&2 &
    progress=$!
    cargo build --release --locked -p quorate-cli "$@" >&2 || code=1
    { kill "$progress" && wait "$progress"; } 2>/dev/null || true
    rm -f "$began"
    [ $code -eq 0 ] || return 1
    printf '%s\n' "$target/release/quorate"
}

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

# Whether a port is free on this machine, for TCP and UDP. Reads the kernel's tables, so that no
# tool is needed.
port_is_free() {
    local hex tables=()
    local table
    hex=$(printf '%04X' "$1")
    for table in /proc/net/tcp /proc/net/tcp6 /proc/net/udp /proc/net/udp6; do
        [ -r "$table" ] && tables+=("$table")
    done
    # Only a listening TCP socket (state 0A) occupies a port. A UDP socket has state 07.
    ! awk -v port=":$hex" '
        index($2, port) == length($2) - 4 && ($4 == "0A" || $4 == "07") { found = 1 }
        END { exit !found }' "${tables[@]}"
}

# The first base port from 7400 on such that the ports base+1 to base+COUNT are free. The kernel's
# ephemeral ports begin at 32768.
free_base_port() {
    local count=$1 base port
    for ((base = 7400; base < 32000; base += 10)); do
        for ((port = base + 1; port <= base + count; port++)); do
            port_is_free "$port" || continue 2
        done
        printf '%s\n' "$base"
        return 0
    done
    die "no $count free ports in a row between 7400 and 32000."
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
