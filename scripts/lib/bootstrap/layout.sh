# shellcheck shell=bash disable=SC2034,SC2154
# The layout changes of --add, --remove, --replace and --grow, for scripts/bootstrap-cluster.

open_for_change() {
    "$quorate" bootstrap progress --help &>/dev/null ||
        die "QUORATE_BINARY is too old for --$action." "Use the script of the same release."
    lock_cluster
    require_created
    open_cluster
}

# Succeeds when this layout version or a later one is active.
probe_layout() {
    local report code=0
    report=$("$quorate" bootstrap progress "$1" "${client[@]}" 2>&1) || code=$?
    [ $code != 0 ] || return 0
    reason=${report:-The progress is unknown.}
    if [ $code != 4 ]; then
        # While any node responds, the failure may be transient. A stopped member is then not its
        # cause, and may be the node that --dead is about to remove.
        refresh
        contains yes "${responds[@]}" || diagnose_stopped_members
        give_up_after $fault_grace_s "See --status, and repeat the command."
    elif [[ $reason = *': paused: '* ]]; then
        # A change that moves no data finishes despite the pause.
        give_up_after 3 "Rebalancing is paused. Run 'quorate cluster resume'."
    elif has_warning node_down; then
        diagnose_stopped_members
        reason+=$'\n'"If a node is permanently lost, see: quorate cluster declare-dead --help"
    fi
    diagnose_warnings
}

# await_layout [VERSION]: waits for a layout change in progress, such as that of an interrupted
# command. There is no timeout, because moving the data can take days.
await_layout() {
    wait_for 0 "no layout change is in progress" \
        "This does not cancel a layout change. Repeat the command." probe_layout "${1:-0}"
    refresh
}

# Succeeds when this host and the members can reach these new nodes. A layout change would
# stall without the members, but the replacement of dead nodes does not wait for them.
probe_new_nodes() {
    local node heard
    refresh
    for node; do
        [ "${responds[$node]}" = yes ] || { diagnose_silent_node "$node"; return 0; }
    done
    [ -z "$dead" ] || return 0
    if ! heard=$("$quorate" bootstrap candidates "${client[@]}" 2>&1); then
        reason=${heard:-The status is unknown.}
        give_up_after $fault_grace_s "See --status, and repeat the command."
        return 0
    fi
    for node; do
        [ "${state[$node]}" = enrolled ] && ! grep -qwF "$node" <<<"$heard" || continue
        reason="$node responds to this machine, but the members have not heard from it."
        give_up_after $fault_grace_s \
            "Check that no firewall blocks UDP between ${address[$node]} and the members."
        return 0
    done
}

# apply HINT OPTION…: shows the plan for these options of `quorate cluster plan`, with its warnings,
# applies it, and waits until the data has moved.
apply() {
    local plan version options=("${client[@]}" "${@:2}")
    # The options name every node of a machine, so the note about an ambiguous name does not apply.
    local filter='/^To apply, run/d; /^To monitor progress/d; /^Note: .* means only the node/d'
    say "Changing the layout"
    plan=$("$quorate" cluster plan "${options[@]}" 2>&1) &&
        [[ $plan =~ To\ apply,\ run:.*--version\ ([0-9]+) ]] ||
        die "failed to plan the change:" "$plan" "$1"
    version=${BASH_REMATCH[1]}
    sed "$filter" <<<"$plan"
    "$quorate" cluster apply "${options[@]}" --version "$version" "${accepted[@]}" 2>&1 |
        sed "$filter" || die "failed to change the layout; see the error above." "$1"
    await_layout "$version"
}
