# shellcheck shell=bash disable=SC2154
# The steps of scripts/test. The step NAME is the function step_NAME, and runs in a subshell.

# Runs a script with the binary of the tests. Rust tests must not see the variable, because a server
# takes variables whose names begin with QUORATE_ for settings.
with_binary() { QUORATE_BINARY=${binary:-$target/debug/quorate} "$@"; }

needs_build() {
    will_run rust processes alone seeds models mutants rare-mutants update || {
        [ -z "$binary" ] && will_run fresh-seeds redis-py redis alerts names http-api nginx \
            bootstrap quickstart console tour demo valkey-suite
    }
}

# Prints how many Rust tests have passed in the output on standard input, if any have run.
count_tests() { awk '/^test result: ok\. / { n += $4 } END { print n }'; }

cargo_test() { cargo test --locked --no-fail-fast "$@"; }

# The simulator must not delay the tests beside it, which have time limits.
lower_priority() { renice --priority 8 --pid $BASHPID &>/dev/null || true; }

# Static checks

step_format() {
    cargo fmt --all --check
    # Rows of tables in comments cannot be broken.
    if LC_ALL=C.UTF-8 git grep -nP '^(?!\s*//[/!] \|).{101,}$' -- '*.rs'; then
        die "These lines have more than 100 columns." "Break them."
    fi
    if git ls-files -z '*.rs' |
        xargs -0 awk 'FNR == 801 { print FILENAME; found = 1 } END { exit !found }'; then
        die "These files have more than 800 lines." "Split them by topic."
    fi
}

step_client_crates() {
    local tree=(cargo tree -p quorate-client --locked --prefix none) crates
    if "${tree[@]}" -e normal,dev | grep '^librocksdb-sys'; then
        die "quorate-client depends on RocksDB." \
            "Tests that need a node belong in crates/server/tests."
    fi
    crates=$("${tree[@]}" -e normal | sed 's/ (\*)$//' | sort -u | wc -l)
    [ "$crates" -le 80 ] || die "quorate-client needs $crates crates, and 80 are allowed." \
        "Trim features, or use what is there already."
}

step_docs() { scripts/checks/docs && scripts/drawings/render --check; }
step_lint() { scripts/checks/lint; }
step_deploy() { scripts/checks/deploy; }
step_site() { scripts/site --check; }
# A newer clippy may have new warnings, so they fail only the project's own CI.
step_clippy() { cargo clippy --all-targets --locked -- ${CI:+-D warnings}; }

# Rust tests

step_build() { cargo_test --no-run; }
step_rust() { cargo_test --config "target.'cfg(unix)'.runner = '$PWD/scripts/lib/run-test'"; }

# These tests mostly wait for their nodes, so more of them run at once than there are CPUs. Plain
# `cargo test` ignores the tests that need other programs. `traffic` only measures.
step_processes() {
    install_python_tools "$target/tmp/object-storage" 'moto[server]==5.2.7'
    cargo_test --test processes -- --test-threads $((2 * $(nproc))) --include-ignored \
        --skip alone:: --skip traffic::
}

step_alone() { cargo_test --test processes -- --test-threads 1 alone::; }
step_models() {
    cargo_test --test consensus --test holds --test layouts --test mutants --test ownership \
        --test witnesses -- --include-ignored
}
step_seeds() { lower_priority; cargo_test --test seeds -- --skip mutants::; }
step_mutants() { cargo_test --test seeds -- mutants::; }
step_rare_mutants() { cargo_test --test seeds rare_mutants -- --ignored; }

# The hash of the committed code chooses the seeds. So each change gets new seeds, and a clone can
# reproduce a failure of CI. Outside a repository, the clock chooses them.
step_fresh_seeds() {
    local profile hash first
    hash=$(git rev-parse --short=12 HEAD:crates 2>/dev/null) || hash=${EPOCHSECONDS}00
    first=${FIRST_SEED:-$((16#$hash))}
    lower_priority
    for profile in short losses changes handovers updates regions retirements hiccups idle-peers \
        alterations home-moves linearizable linearizable-handovers linearizable-cuts \
        linearizable-moves; do
        echo "Profile $profile"
        "${binary:-$target/debug/quorate}" sim --profile $profile \
            --seeds "$first..$((first + ${FRESH_SEEDS:-50}))"
    done
}

# Tests with other programs

# This builds a copy, because cargo would compile the server again after each write to dist.
step_console() {
    local copy=target/console-tests
    rm -rf $copy && mkdir -p $copy
    tar --create --directory crates/console --exclude node_modules . | tar -x --directory $copy
    npm --prefix $copy ci --loglevel error
    npm --prefix $copy run --silent build
    diff --recursive --brief crates/console/dist $copy/dist ||
        die "The console in crates/console/dist was not built from its source." \
            "Type this in crates/console, and commit the result: npm ci && npm run build"
    with_binary npm --prefix $copy test --silent
}

step_redis_py() { with_binary scripts/checks/redis --redis-py; }
step_redis() { with_binary scripts/checks/redis; }
step_alerts() { with_binary scripts/checks/alerts; }
step_names() { with_binary scripts/checks/names; }
step_http_api() { with_binary scripts/checks/http-api; }
step_nginx() { with_binary scripts/checks/nginx; }
step_tour() { with_binary scripts/checks/tour; }
step_bootstrap() { with_binary scripts/bootstrap-cluster --check; }
step_quickstart() { with_binary scripts/quickstart --check; }
step_demo() { with_binary scripts/demo-multi-region --check; }
step_valkey_suite() { TMPDIR=/dev/shm with_binary scripts/checks/valkey-suite; }

# Releases

step_compatibility() { scripts/checks/compatibility; }
step_update() { scripts/checks/update --new "$target/debug/quorate"; }
step_package_scripts() { as_root scripts/checks/package --scripts; }
step_package() { scripts/package; package_clients "$target/package"; }
step_install() { as_root scripts/checks/package "$target/package"; }
step_clients() { scripts/checks/clients "$target/package"; }
step_kubernetes() { scripts/checks/kubernetes; }
