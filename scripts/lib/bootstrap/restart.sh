# shellcheck shell=bash disable=SC2034,SC2154
# --restart of scripts/bootstrap-cluster.

readonly rollback_hint="To roll back, restore the previous files and binary, and repeat --restart."

# await_safe_restart SECONDS HINT…: waits until it is safe to stop a node, and reports why it waits.
await_safe_restart() {
    local until=$((SECONDS + $1)) next_report=$((SECONDS + 2)) report
    until report=$("$quorate" status "${client[@]}" --check-restart 2>&1); do
        [ $SECONDS -lt $until ] ||
            die "it is not safe to stop a node; rolling restart aborted:" "$report" "${@:2}"
        if [ $SECONDS -ge $next_report ]; then
            note "waiting up to $((until - SECONDS)) s until it is safe to stop a node:"
            sed -n -E 's/^(warning|error|critical)/      &/p' <<<"$report" >&2
            next_report=$((SECONDS + 15))
        fi
        sleep 1
    done
}

# Restarts a node's process with validated files, and appends its configuration to `restarted`.
restart_node() {
    deploy_node "$1"
    record rollout "$(recorded rollout) $1"
    if find_node "$1"; then
        stop_process "$1" "$pid"
    elif [ $? = 255 ]; then
        die "failed to stop $1." "Repeat the command."
    fi
    start_node "$1"
    responds[$1]=no
    await_node "$1" "$rollback_hint"
    responds[$1]=yes
    restarted+=("${config[$1]}")
}

needs_restart() { [ "${state[$1]}" = member ] && ! contains "${config[$1]}" "${restarted[@]}"; }

other_members_are_ready() {
    local node
    for node in "${all[@]}"; do
        [[ $node != "$1" && ${state[$node]} = member ]] || continue
        "$quorate" ready "${client[@]}" --endpoint "${address[$node]}" --timeout 3s &>/dev/null ||
            return 1
    done
}

# Restarts the nodes that an unfinished rollout may have broken. It cannot wait until that is
# safe, because these nodes may be the reason why it is not.
recover_rollout() {
    local node touched
    read -ra touched <<<"$(recorded rollout)"
    say "Resuming an unfinished rollout"
    for node in "${touched[@]}"; do
        if needs_restart "$node" && [ "${responds[$node]}" != yes ]; then restart_node "$node"; fi
    done
    # The last node may respond and still be faulty. Stop it only if all others are ready.
    node=${touched[-1]}
    refresh
    if needs_restart "$node" && other_members_are_ready "$node"; then restart_node "$node"; fi
}

restart() {
    local node pid restarted=()
    lock_cluster
    require_created
    open_cluster
    [ ! -e "$records/rollout" ] || recover_rollout
    if [ ${#restarted[@]} = 0 ]; then
        await_safe_restart 10
    else
        await_safe_restart $settle_timeout_s "$rollback_hint"
    fi
    for node in "${all[@]}"; do
        [ "${state[$node]}" != member ] || find_node "$node" ||
            die "no process found for $node; rolling restart aborted." "See --status."
    done
    for node in "${all[@]}"; do
        needs_restart "$node" || continue
        restart_node "$node"
        await_safe_restart $settle_timeout_s "$rollback_hint"
    done
    record binary "$binary"
    rm -f "$records/rollout"
    say "Restarted all nodes in $SECONDS s"
}
