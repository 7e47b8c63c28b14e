# shellcheck shell=bash disable=SC2034,SC2154
# The wait loop of scripts/bootstrap-cluster, and the diagnoses that several waits share.

# A node is usually ready after one or two seconds. A slow disk may take longer.
readonly ready_timeout_s=120
# How long a node may take to catch up after a restart, or to deliver its hints after its removal.
readonly settle_timeout_s=600
# A node opens its port after its database, and then responds at once. A node that shuts down is
# silent for up to about eight seconds.
readonly silence_grace_s=15
# How long a fault that usually needs an operator may last. Nodes also report such faults briefly
# while they reconnect.
readonly fault_grace_s=30

# wait_for SECONDS CONDITION HINT PROBE ARGUMENT…: runs the probe until the condition holds, and
# reports why it does not. Ends the script, with the optional hint, after the timeout (0 for none)
# or when the probe gives up.
#
# A probe sets `reason` unless the condition holds, and calls `give_up_after` if waiting cannot
# help. It "succeeds" by leaving `reason` empty, and always returns 0: it runs under `set -e`, so
# any other exit code ends the script. The `diagnose_` functions are parts of probes.
wait_for() {
    local timeout_s=$1 condition=$2 hint=$3 began=$SECONDS
    local reason remedy grace_s last_remedy='' remedy_since=0
    local reported='' next_change=$((SECONDS + 2)) next_repeat=0 lines
    note "waiting until $condition"
    while true; do
        reason='' remedy='' grace_s=0
        "${@:4}"
        [ -n "$reason" ] || return 0
        [ "$remedy" = "$last_remedy" ] || remedy_since=$SECONDS
        last_remedy=$remedy
        [[ -z $remedy ]] || ((SECONDS - remedy_since < grace_s)) || break
        ((timeout_s == 0 || SECONDS - began < timeout_s)) || break
        # Report a new reason at most every 15 seconds, and the same one every minute.
        if ((SECONDS >= next_change)) && [[ $reason != "$reported" || $SECONDS -ge $next_repeat ]]
        then
            note "still waiting until $condition ($((SECONDS - began)) s):"
            sed -n '1,5s/^/      /p; 6s/.*/      …/p' <<<"$reason" >&2
            reported=$reason next_change=$((SECONDS + 15)) next_repeat=$((SECONDS + 60))
        fi
        sleep 0.5
    done
    mapfile -t lines < <(printf '%s\n' "$reason" "$remedy" "$hint" | grep .)
    die "stopped waiting until $condition, after $((SECONDS - began)) s:" "${lines[@]}"
}

# give_up_after SECONDS REMEDY…: ends the wait once the probe has named this remedy for that long.
# If a probe calls this more than once, the first call wins.
give_up_after() {
    [ -z "$remedy" ] || return 0
    grace_s=$1
    remedy=$(printf '%s\n' "${@:2}")
}

# has_warning CODES: whether `reason` has a warning with one of these codes, separated by "|".
has_warning() { grep -qE "^[a-z]+\[($1)\]" <<<"$reason"; }

# Prints the command that runs this script for this cluster, with these arguments.
# shellcheck disable=SC2120
this_command() { echo "scripts/bootstrap-cluster $(printf %q "$dir")${*:+ $*}"; }

# Whether the node has no process, although this script manages it and can reach its host.
is_stopped() {
    local pid code=0
    [ "${config[$1]}" != - ] || return 1
    find_node "$1" 2>/dev/null || code=$?
    [ $code = 1 ]
}

# Prints the warning about a node that has failed, while its process runs other nodes.
failure_of() {
    [ "$(count_colocated "$1")" != 1 ] || return 0
    "$quorate" status "${client[@]}" --check-restart 2>&1 | grep -F '[node_failed]' |
        grep -wF "$1" || true
}

# Sets `reason` for a node that does not respond.
diagnose_silent_node() {
    local pid log=${config[$1]%.toml}.log failure
    reason="$1 does not respond at ${address[$1]}."
    if is_stopped "$1"; then
        reason="${machine_of[$1]} has exited. The end of $log:"$'\n'
        reason+=$(on "$1" tail -n 20 "$log" 2>&1 || true)
        give_up_after 0 "Correct the cause, and repeat the command."
    elif ! find_node "$1" 2>/dev/null; then
        give_up_after $fault_grace_s "Check that its host is up, and that it is running."
    elif on "$1" grep -qs "$(udp_port_pattern "$(port_of "$1")")" /proc/net/udp{,6}; then
        reason="$1 is running and listening, but does not respond at ${address[$1]}."
        give_up_after $silence_grace_s \
            "Check that no firewall blocks UDP port $(port_of "$1"), and see $log on its host."
    elif failure=$(failure_of "$1") && [ -n "$failure" ]; then
        reason=$failure
        give_up_after $fault_grace_s "Repair or rebuild $1, and repeat the command."
    else
        reason="$1 is running, but has not opened its port yet. Its last log line:"$'\n'
        reason+=$(on "$1" tail -n 1 "$log" 2>&1 || true)
    fi
}

# Gives up if a member has no process.
diagnose_stopped_members() {
    local node
    refresh
    for node in "${all[@]}"; do
        [[ ${state[$node]} = member && ${responds[$node]} != yes ]] && is_stopped "$node" ||
            continue
        give_up_after 0 "${machine_of[$node]} is not running. Start it with: $(this_command)"
        return 0
    done
}

# Gives up if `reason` has a warning that does not clear by itself. Such a warning names its remedy.
diagnose_warnings() {
    local codes='node_down|machine_down|node_failed|node_partitioned|peer_unreachable'
    codes+='|region_unreachable|region_link_down|layout_change_blocked|last_region_leaving'
    codes+='|disk_full|clock_fault'
    # A failed disk has no code of its own.
    if has_warning "$codes" || [[ $reason = *'not ready: disk failed'* ]]; then
        give_up_after $fault_grace_s "Resolve these warnings, and repeat the command."
    fi
}

# Appends the warnings about unavailable nodes to `reason`, and gives up if they do not clear.
diagnose_cluster() {
    local report
    report=$("$quorate" status "${client[@]}" --check-restart 2>&1) || reason+=$'\n'$report
    diagnose_warnings
}

# Succeeds when each of these machines has exited, or all its members respond.
probe_responses() {
    local machine node
    refresh
    for machine; do
        for node in $(colocated "${lead_of[$machine]}" member); do
            [ "${responds[$node]}" != yes ] || continue
            ! is_stopped "$node" || break
            diagnose_silent_node "$node"
            return 0
        done
    done
}

# Sets `reason` unless the node is ready.
check_ready() {
    local report
    report=$("$quorate" ready "${client[@]}" --endpoint "${address[$1]}" --timeout 2s 2>&1) ||
        reason=$(sed -n '$s/^error: //; $p' <<<"${report:-$1 is not ready.}")
}

# Whether every member waits for a peer with intact data, so that none can end the wait.
all_members_wait() {
    local node reason='' checks=() check code=0
    for node in "${all[@]}"; do
        [ "${state[$node]}" = member ] || continue
        (check_ready "$node" && [[ $reason = *'state is waiting'* ]]) &
        checks+=($!)
    done
    for check in "${checks[@]}"; do wait "$check" || code=1; done
    return $code
}

# Succeeds when all members of a node's machine are ready, like /readyz?all. It asks over QUIC,
# because the machine's HTTP address may be reachable only from its own host.
probe_ready() {
    local node
    for node in $(colocated "$1" member); do
        probe_node_ready "$node"
        [ -z "$reason" ] || return 0
    done
}

# Succeeds when a node is ready, or has left the cluster and so will never be.
probe_node_ready() {
    check_ready "$1"
    [ -n "$reason" ] || return 0
    refresh
    if [ "${state[$1]}" != member ]; then
        reason=
    elif [ "${responds[$1]}" != yes ]; then
        diagnose_silent_node "$1"
    elif [[ $reason = *'state is waiting'* ]] && all_members_wait; then
        # The node's own hint is about peers that are down, and about new clusters.
        reason="No member has intact data: all data directories are empty or restored."
        # A node takes up to three seconds to notice create-cluster or force-start, and then writes
        # to its disk. A new cluster on a slow machine must not get this verdict.
        give_up_after 10 \
            "If they are empty, restore a backup into a new cluster (docs/operating/backups.md)." \
            "If they are restored, run 'quorate force-start' for the node with the newest data."
    else
        diagnose_cluster
    fi
}
