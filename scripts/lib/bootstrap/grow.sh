# shellcheck shell=bash disable=SC2034,SC2154
# --grow of scripts/bootstrap-cluster. `quorate grow` edits and checks the files.

# Prints the data directory of a node. Prints nothing if the node is not in its machine's file.
data_dir_of() { "$quorate" bootstrap data-dir "$dir/${config[$1]}" "$1"; }

# Prints the nodes in the file of this node's machine that have not joined yet.
joining_nodes() {
    local node
    for node in $(colocated "$1" enrolled); do [ -z "$(data_dir_of "$node")" ] || echo "$node"; done
}

# Whether the host of this node has the same configuration as DIR.
is_deployed() { on "$1" cat "${config[$1]}" | cmp -s - "$dir/${config[$1]}"; }

# Fails if the growth would overwrite changes that were made on a host. Once the local files have
# grown they differ anyway, so their earlier checksums are recorded.
require_deployed_files() {
    local node file installed checksums=()
    for node in "${member_leads[@]}"; do
        is_remote || break
        file=${config[$node]}
        installed=$(on "$node" cksum "$file")
        checksums+=("$installed")
        ! is_deployed "$node" && ! grep -qxF "$installed" <<<"$(recorded growth)" || continue
        on "$node" cat "$file" | diff - "$dir/$file" >&2 || true
        die "$file on $(host_of "$node") (<) differs from the one in $dir (>)." \
            "Put the settings that you want into $dir/$file, and run --restart first."
    done
    record growth "$(printf '%s\n' "${checksums[@]}")"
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
    for node in $(joining_nodes "$1"); do
        [ "${responds[$node]}" != yes ] || continue
        path=$(data_dir_of "$node")
        existing=$(data_dir_of "$1")
        on "$1" sh -c "$is_beside" is-beside "$existing" "$path" ||
            die "cannot create $path on the file system of $existing, on $(host_of "$1")." \
                "Create it there, or correct data_dir in $dir/${config[$1]}. Then repeat --grow."
        # Once the host has the node's table, the node may be using the port behind a firewall.
        ! is_remote || ! is_deployed "$1" || continue
        ! on "$1" grep -qs "$(udp_port_pattern "$(port_of "$node")")" /proc/net/udp{,6} ||
            die "UDP port $(port_of "$node") for $node is in use on $(host_of "$1")." \
                "Stop the program that uses it, and repeat --grow."
    done
}

# Restarts the machine of this member, unless it already runs its new nodes.
start_joining_nodes() {
    local node joining
    mapfile -t joining < <(joining_nodes "$1")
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
    local node lead logins=() restarted=() changes=()
    is_remote || [ -n "$per_machine" ] ||
        wrong "--grow requires --nodes-per-machine for a local cluster"
    open_for_change
    if [ -e "$records/rollout" ]; then
        [ -e "$records/growth" ] || die "a rolling restart is unfinished." "Repeat --restart."
        recover_rollout
    fi
    await_layout
    await_safe_restart $settle_timeout_s
    rm -f "$records/rollout"
    require_running_members
    for lead in "${member_leads[@]}"; do logins+=("$(login_of "$(host_of "$lead")")"); done
    [ -n "$per_machine" ] || size_machines --dir "$dir"
    require_deployed_files
    "$quorate" grow "$dir" --nodes-per-machine "$per_machine" \
        ${base_port:+--port $((base_port + 1))} -o json >/dev/null
    refresh
    for lead in "${member_leads[@]}"; do check_host "$lead"; done
    for lead in "${member_leads[@]}"; do
        start_joining_nodes "$lead"
        for node in $(joining_nodes "$lead"); do changes+=(--join "$dir/$node/node.json"); done
    done
    if [ ${#changes[@]} = 0 ]; then
        note "every machine already has a node count of at least $per_machine"
    else
        apply "Repeat the command. Until then, the new nodes store no data." "${changes[@]}"
    fi
    rm "$records/growth"
    for lead in "${member_leads[@]}"; do describe_machine "$lead"; done
    say "Completed in $SECONDS s"
}
