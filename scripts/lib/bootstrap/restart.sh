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
    local pid
    deploy_node "$1"
    record rollout "$(recorded rollout) $1"
    if find_node "$1"; then
        stop_process "$1" "$pid"
    elif [ $? = 255 ]; then
        die "failed to stop ${machine_of[$1]}." "Repeat the command."
    fi
    start_node "$1"
    wait_for $ready_timeout_s "${machine_of[$1]} is ready" "$rollback_hint" probe_ready "$1"
    responds[$1]=yes
    restarted+=("${config[$1]}")
}

needs_restart() { [ "${state[$1]}" = member ] && ! contains "${config[$1]}" "${restarted[@]}"; }

other_members_are_ready() {
    local node
    for node in "${all[@]}"; do
        [[ ${machine_of[$node]} != "${machine_of[$1]}" && ${state[$node]} = member ]] || continue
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

require_running_members() {
    local node pid
    for node in "${member_leads[@]}"; do
        find_node "$node" ||
            die "no process found for ${machine_of[$node]}; rolling restart aborted." \
                "See --status."
    done
}

restart() {
    local node machine restarted=()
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
    require_running_members
    for machine in "${machines[@]}"; do
        node=${lead_of[$machine]}
        needs_restart "$node" || continue
        if is_departing "$node"; then
            note "$machine: skipped, because it is leaving. Finish that with --remove $machine."
            continue
        fi
        restart_node "$node"
        await_safe_restart $settle_timeout_s "$rollback_hint"
    done
    record binary "$binary"
    rm -f "$records/rollout"
    say "Rolling restart completed in $SECONDS s"
}
