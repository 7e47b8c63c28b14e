# shellcheck shell=bash disable=SC2034,SC2154
# Runs the `steps` that scripts/test has selected, and records their results per source tree.

# Prints git's hash of the working tree, including uncommitted and untracked files.
source_tree() (
    dir=$(mktemp -d)
    trap 'rm -r "$dir"' EXIT
    export GIT_INDEX_FILE=$dir/index
    git read-tree HEAD && git add --all && git write-tree
)

tree=$(source_tree) || die "these steps need a git clone."
target=$(target_dir)
# Each attempt appends a line to $results/STEP: result, seconds, and log file.
results=$target/test-results/${tree:0:12}
mkdir -p "$results"
exec 9>"$target/test-results/lock"
flock --nonblock 9 || die "another scripts/test is using $target." "Wait for it to finish."
# The reason for each STEP or STEP/PART that cannot run on this machine.
declare -A skipped=()

has_passed() { [[ $(tail -n 1 "$results/$1" 2>/dev/null) == passed\ * ]]; }

# Whether any of these steps is selected, can run, and is not already done.
will_run() {
    local step
    for step; do
        [[ " ${steps[*]} " == *" $step "* && -z ${skipped[$step]:-} ]] || continue
        if ! $resume || ! has_passed "$step"; then return 0; fi
    done
    return 1
}

# Stops the background jobs and the running step (in `pids`) when this shell exits.
stop_jobs_on_exit() {
    trap 'kill $(jobs -p) 2>/dev/null || true; stop_all; wait' EXIT
    trap 'trap "" HUP INT TERM; exit 130' HUP INT TERM
}
stop_jobs_on_exit

# record STEP RESULT SECONDS LOG: replaces the line of the current attempt.
record() { sed -i '$d' "$results/$1" && echo "${*:2}" >>"$results/$1"; }

run() {
    local step log start result limit step_pid tail_pid
    for step; do
        will_run "$step" || continue
        [ "$(source_tree)" = "$tree" ] || { note "The source tree has changed."; return; }
        say "$step"
        log=$(mktemp "$results/$step.XXXX.log") start=$SECONDS result=passed
        record "$step" INTERRUPTED 0 "$log"
        [[ " ${!skipped[*]}" != *" $step/"* ]] || result=partly-skipped
        # The package step compiles the binary twice.
        if [ "$step" = package ]; then limit=120m; else limit=60m; fi
        timeout --kill-after 30 "${STEP_TIMEOUT:-$limit}" scripts/lib/step "$step" "$results" \
            </dev/null &>"$log" 9>&- &
        step_pid=$! pids=("-$!") # `timeout` gives the step its own process group.
        tail --follow --lines +1 --sleep-interval 0.02 --pid $step_pid "$log" &
        tail_pid=$!
        wait $step_pid || case $? in 124) result=TIMEOUT ;; *) result=FAILED ;; esac
        wait $tail_pid
        stop_all
        [[ $result != p* || $(source_tree) == "$tree" ]] || result=SOURCE-CHANGED
        record "$step" $result $((SECONDS - start)) "$log"
        note "$step: $result after $((SECONDS - start)) s"
    done
}

# Like `run`, but the output goes only to the logs.
run_in_background() { (stop_jobs_on_exit; run "$@") >/dev/null & }

# Prints the end of each failed log and a table of results. Fails if a step has failed.
summarize() {
    local step result seconds log table='' passed=0 failed=0
    for step in "${steps[@]}"; do
        [ -z "${skipped[$step]:-}" ] || continue
        read -r result seconds log < <(tail -n 1 "$results/$step") || die "$step has no result."
        case $result in
        passed | partly-skipped) passed=$((passed + 1)) log= ;;
        NOT-RUN) failed=$((failed + 1)) ;;
        *) failed=$((failed + 1)); say "Tail of $log"; tail -n 40 "$log" | cut -c -600 ;;
        esac
        table+=$(printf '\n    %-16s %5s s  %s %s\n' "$step" "$seconds" "$result" "$log"
            sed -En '$!s/^(FAILED|TIMEOUT|INTERRUPTED) [0-9]+/        earlier: \1/p' "$results/$step")
    done
    printf '\nSteps on source tree %s, after %s s:%s\n' "${tree:0:12}" $SECONDS "$table"
    for step in "${!skipped[@]}"; do
        printf '    %-24s  skipped: %s\n' "$step" "${skipped[$step]}"
    done
    echo "$passed passed, $failed failed, ${#skipped[@]} skipped"
    [ $failed -eq 0 ]
}
