# shellcheck shell=bash disable=SC2034,SC2154
# --grow of scripts/bootstrap-cluster. `quorate grow` edits and checks the files.

readonly upgrade_hint="Upgrade first: set QUORATE_BINARY to a later version, and run --restart."

# Prints one node of each machine that has members.
member_leads() {
    local node
    for node in "${leads[@]}"; do [ "${state[$node]}" != member ] || echo "$node"; done
}

# Prints the data directory in a node's table. Prints nothing if its file has no such table.
data_dir_of() {
    sed -n "/^\[nodes\.$1\]/,/^\[/p" "$dir/${config[$1]}" | setting_in_input data_dir
}

# Prints the nodes in the file of this node's machine that have not joined yet.
joining_siblings() {
    local node
    for node in $(siblings "$1" enrolled); do [ -z "$(data_dir_of "$node")" ] || echo "$node"; done
}

# Fails unless this script can restart every machine, and none of them runs 0.2.0.
require_upgraded_machines() {
    local node pid overview
    for node in $(member_leads); do
        find_node "$node" || die "no process found for ${machine_of[$node]}." "See --status."
    done
    overview=$("$quorate" status "${client[@]}" -o json)
    [[ $overview != *'"version":"0.2.'* ]] ||
        die "a machine still runs version 0.2; nothing was changed." "$upgrade_hint"
}

# Fails if the growth would overwrite changes that were made on a host. Once the local files have
# grown they differ anyway, so their earlier checksums are recorded.
require_deployed_files() {
    local node file installed checksums=()
    for node in $(member_leads); do
        is_remote || break
        file=${config[$node]}
        installed=$(on "$node" cksum "$file")
        checksums+=("$installed")
        [ "$installed" != "$(cd "$dir" && cksum "$file")" ] || continue
        ! grep -qxF "$installed" <<<"$(recorded growth)" || continue
        on "$node" cat "$file" | diff - "$dir/$file" >&2 || true
        die "$file on $(host_of "$node") (<) differs from the one in $dir (>)." \
            "Put the settings that you want into $dir/$file, and run --restart first."
    done
    record growth "$(printf '%s\n' "${checksums[@]}")"
}

# Sets `per_machine` by the smallest host.
size_grown_machines() {
    local node logins=() regions partitions
    for node in $(member_leads); do logins+=("$(login_of "$(host_of "$node")")"); done
    regions=$(for node in $(member_leads); do echo "${region_of[$node]}"; done | sort -u |
        paste -sd ,)
    partitions=$(sed -n 's/.*"partitions": *\([0-9]*\).*/\1/p' "$dir/layout.json")
    size_machines "${logins[@]}"
}

# Runs on a host. Succeeds if the directory $2 exists, or can be created on the file system of $1.
# shellcheck disable=SC2016
readonly is_beside='
    path=$2
    [ ! -e "$path" ] || exit 0
    until [ -e "$path" ]; do path=$(dirname "$path"); done
    [ -w "$path" ] && [ "$(stat -Lc %d "$1")" = "$(stat -Lc %d "$path")" ]'

# Checks what `quorate grow` cannot see of the host of this member, before its machine is stopped.
check_host() {
    local node path existing
    for node in $(joining_siblings "$1"); do
        [ "${responds[$node]}" != yes ] || continue
        path=$(data_dir_of "$node")
        existing=$(data_dir_of "$1")
        on "$1" sh -c "$is_beside" is-beside "$existing" "$path" ||
            die "cannot create $path on the file system of $existing, on $(host_of "$1")." \
                "Create it there, or correct data_dir in $dir/${config[$1]}. Then repeat --grow."
        # Once the host has the node's table, the node may be using the port behind a firewall.
        ! is_remote || ! on "$1" grep -qF "[nodes.$node]" "${config[$1]}" || continue
        ! on "$1" grep -qs "$(udp_port_pattern "$(port_of "$node")")" /proc/net/udp{,6} ||
            die "UDP port $(port_of "$node") for $node is in use on $(host_of "$1")." \
                "Stop the program that uses it, and repeat --grow."
    done
}

# Restarts the machine of this member, unless it already runs its new nodes.
start_joining_nodes() {
    local node joining
    mapfile -t joining < <(joining_siblings "$1")
    [ ${#joining[@]} != 0 ] || return 0
    for node in "${joining[@]}"; do
        [ "${responds[$node]}" != yes ] || continue
        say "Restarting ${machine_of[$1]} with ${joining[*]}"
        restart_node "$1"
        break
    done
    wait_for $ready_timeout_s "the new nodes of ${machine_of[$1]} are reachable" \
        "Repeat the command." probe_new_nodes "${joining[@]}"
    await_safe_restart $settle_timeout_s "Repeat the command."
    rm -f "$records/rollout"
}

grow() {
    local node lead pid restarted=() changes=()
    is_remote || [ -n "$per_machine" ] ||
        wrong "--grow requires --nodes-per-machine for a local cluster"
    lock_cluster
    require_created
    ! is_0_2_0 || die "version 0.2 cannot grow machines; nothing was changed." "$upgrade_hint"
    open_cluster
    if [ -e "$records/rollout" ]; then
        [ -e "$records/growth" ] || die "a rolling restart is unfinished." "Repeat --restart."
        recover_rollout
    fi
    await_layout
    await_safe_restart $settle_timeout_s
    rm -f "$records/rollout"
    refresh
    require_upgraded_machines
    [ -n "$per_machine" ] || size_grown_machines
    require_deployed_files
    "$quorate" grow "$dir" --nodes-per-machine "$per_machine" \
        ${base_port:+--port $((base_port + 1))} -o json >/dev/null
    refresh
    for lead in $(member_leads); do check_host "$lead"; done
    for lead in $(member_leads); do
        start_joining_nodes "$lead"
        for node in $(joining_siblings "$lead"); do changes+=(--join "$dir/$node/node.json"); done
    done
    if [ ${#changes[@]} = 0 ]; then
        note "every machine already has a node count of at least $per_machine"
    else
        apply "Repeat the command. Until then, the new nodes store no data." "${changes[@]}"
    fi
    rm "$records/growth"
    for lead in $(member_leads); do describe_machine "$lead"; done
    say "Completed in $SECONDS s"
}
