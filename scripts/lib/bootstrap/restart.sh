# shellcheck shell=bash disable=SC2034,SC2154
# --restart of scripts/bootstrap-cluster.

readonly rollback_hint="To roll back, restore the previous files and binary, and repeat --restart."

probe_safe_restart() {
    local report
    ! report=$("$quorate" status "${client[@]}" --check-restart 2>&1) || return 0
    reason=${report:-The status is unknown.}
    if has_warning corrupt_block; then
        give_up_after 0 "A restart does not repair a corrupt block." \
            "Rebuild the node (docs/operating/bootstrap-cluster.md), or use --replace."
    elif has_warning certificate_expired; then
        # A node reloads a renewed certificate within five seconds.
        give_up_after 7 "$(renewal_hint NODE)"
    elif has_warning 'node_down|machine_down'; then
        diagnose_stopped_members
    fi
    diagnose_warnings
}

# await_safe_restart SECONDS [HINT]
await_safe_restart() { wait_for "$1" "it is safe to stop a node" "${2:-}" probe_safe_restart; }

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
    wait_for $ready_timeout_s "$1 is ready" "$rollback_hint" probe_ready "$1"
    responds[$1]=yes
    restarted+=("${config[$1]}")
}

needs_restart() { [ "${state[$1]}" = member ] && ! contains "${config[$1]}" "${restarted[@]}"; }

# Whether a layout change is removing this node, or has removed it since the last `refresh`. The
# pattern relies on the field order of `NodeProgress`.
is_departing() {
    local progress
    progress=$("$quorate" cluster progress "${client[@]}" -o json 2>/dev/null) || return 1
    ! grep -qE "\"name\":\"$1\",\"machine\":\"[^\"]*\",\"role\":\"(normal|joining)\"" <<<"$progress"
}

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
    if needs_restart "$node" && ! is_departing "$node" && other_members_are_ready "$node"; then
        restart_node "$node"
    fi
}

restart() {
    local node pid restarted=()
    lock_cluster
    require_created
    open_cluster
    replace_expired_certificates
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
        if is_departing "$node"; then
            note "$node: skipped, because it is leaving. Finish that with --remove $node."
            continue
        fi
        restart_node "$node"
        await_safe_restart $settle_timeout_s "$rollback_hint"
    done
    record binary "$binary"
    rm -f "$records/rollout"
    say "Rolling restart completed in $SECONDS s"
}
