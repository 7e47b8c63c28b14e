# shellcheck shell=bash disable=SC2034,SC2154
# Creation, start, --status and --stop of scripts/bootstrap-cluster.

make_cluster() {
    local count=${nodes:-3} args=() login names=()
    require_own_records
    [ -z "$regions" ] || args+=(--regions "$regions")
    [ -z "$partitions" ] || args+=(--partitions "$partitions")
    if is_remote; then
        for login in "${new_hosts[@]}"; do
            names+=("${login#*@}")
            reach "$(tr -d '[]' <<<"$login")"
            require_free_port "$(tr -d '[]' <<<"$login")" $((${base_port:-7400} + ${#names[@]}))
        done
        args+=(--host "$(IFS=,; echo "${names[*]}")" --nodes "${#names[@]}")
    else
        base_port=${base_port:-$(free_base_port "$count")}
        args+=(--nodes "$count")
    fi
    [ -z "$base_port" ] || args+=(--base-port "$base_port")

    say "Creating a cluster in $dir"
    # The records go first, so that a cluster never exists without them.
    mkdir -p "$records"
    lock_cluster
    ! cluster_exists || die "another command has just created a cluster in $dir."
    delete_records
    record mode "$mode"
    record options "$creation_options"
    record binary "$binary"
    record ssh "${QUORATE_SSH:-}"
    record remote-dir "$remote_dir"
    for login in "${new_hosts[@]}"; do
        record "login-$(host_in "$login")" "$(tr -d '[]' <<<"$login")"
    done
    ! is_remote || record unfounded ''
    [ -z "$zones" ] || record zones "$zones"
    "$quorate" init "$dir" "${args[@]}" -o json >/dev/null || {
        if ! cluster_exists; then
            delete_records
            rm "$records/lock"
            rmdir "$records"
        fi
        exit 1
    }
}

# Starts the stopped members, and appends them to `started`. Lists the others in `failed`.
start_members() {
    local node
    failed=()
    for node in "${all[@]}"; do
        [[ ${state[$node]} = member && " ${started[*]} " != *" $node "* ]] || continue
        if [ "${responds[$node]}" = yes ] || find_node "$node"; then
            continue
        elif [ $? = 255 ] || [ "${config[$node]}" = - ]; then
            failed+=("$node")
        else
            deploy_node "$node"
            start_node "$node"
            started+=("$node")
        fi
    done
}

# Succeeds when a member is ready. Starts the members that were still shutting down when this
# command began. Any member that has exited ends the wait, because all of them must become ready.
probe_member() {
    local node count=${#started[@]}
    probe_ready "$1"
    [ -n "$reason" ] || return 0
    for node in "${started[@]}"; do
        [[ ${state[$node]} = member && ${responds[$node]} != yes ]] && is_stopped "$node" ||
            continue
        remedy=
        diagnose_silent_node "$node"
        return 0
    done
    start_members
    [ ${#started[@]} = "$count" ] || reason="${started[-1]} had stopped, and is starting." remedy=
}

# Founds the cluster, unless an interrupted command has done so. It must never be founded twice.
found_cluster() {
    local node code first=${all[0]}
    for node in "${all[@]}"; do
        code=0
        on "$node" test -e "$node/FOUNDED" || code=$?
        [ $code != 0 ] || return 0
        [ $code = 1 ] || die "the host of $node is unavailable." "Repeat the command."
    done
    # The node rejects this if it has just accepted the request of an interrupted command.
    on "$first" ./quorate create-cluster --config "${config[$first]}" >/dev/null ||
        on "$first" test -e "$first/FOUNDED" || die "failed to create the cluster."
}

# `quorate init` puts each node into a zone of its own, so --zones takes a layout change.
assign_zones() {
    local node names wanted is_staged=
    local -A assigned=()
    IFS=, read -ra names <<<"$(recorded zones)"
    await_layout
    refresh
    for node in "${all[@]}"; do
        wanted=${names[${assigned[${region_of[$node]}]:-0} % ${#names[@]}]}
        assigned[${region_of[$node]}]=$((${assigned[${region_of[$node]}]:-0} + 1))
        [ "${zone[$node]}" != "$wanted" ] || continue
        "$quorate" cluster relocate "${client[@]}" "$node" --zone "$wanted" >/dev/null
        is_staged=1
    done
    [ -z "$is_staged" ] || apply "Repeat the command to assign the zones."
    rm "$records/zones"
}

up() {
    local node started=() failed=() count=0 add_argument=HOST
    local hint="If a node is permanently lost, use --replace NODE --dead."
    if cluster_exists; then
        [[ -z $creation_options || $creation_options = "$(recorded options)" ]] ||
            die "$dir already contains a cluster, created with:$(recorded options)" \
                "Use another directory, or omit the cluster creation options to start it."
        lock_cluster
        say "Starting stopped nodes in $dir"
    else
        make_cluster
    fi
    # Remote nodes store their data on their hosts, so the local founding markers are of no use.
    [ ! -e "$records/unfounded" ] || rm -rf "$dir"/node-*/data
    open_cluster
    start_members
    replace_expired_certificates
    if [ -e "$records/unfounded" ] && [ ${#failed[@]} = 0 ]; then
        found_cluster
        rm "$records/unfounded"
    fi
    # The started nodes may know a later layout than this directory.
    while [ ${#started[@]} != "$count" ]; do
        count=${#started[@]}
        # A node that is slow to start may be the only one that knows that layout.
        wait_for $ready_timeout_s "the started nodes respond" '' probe_responses "${started[@]}"
        for node in "${started[@]}"; do [ "${state[$node]}" = member ] || stop_node "$node"; done
        start_members
    done
    is_created || hint="Repeat the command, or run --stop and create a cluster in new directories."
    [ ${#failed[@]} = 0 ] ||
        die "failed to start ${failed[*]}: host unavailable, or configuration not found in $dir." \
            "$hint"
    for node in "${all[@]}"; do
        [ "${state[$node]}" = member ] || continue
        wait_for $ready_timeout_s "$node is ready" '' probe_member "$node"
    done
    [ ! -e "$records/zones" ] || assign_zones
    list_nodes
    say "Cluster ready in $SECONDS s"
    is_remote || add_argument=node-$((${#all[@]} + 1))
    cat <<END

  export QUORATE_CONFIG=$(printf %q "$dir/client.toml")
  alias quorate=$(printf %q "$quorate")

  quorate status
  quorate put greetings hello 'good morning'
  quorate get greetings hello

Add a node: $(this_command --add "$add_argument")
Stop all:   $(this_command --stop)

The nodes do not survive a reboot. To run them with systemd, see
docs/operating/bootstrap-cluster.md.
END
}

list_nodes() {
    local node pid process
    for node in "${all[@]}"; do
        if find_node "$node"; then
            process="pid $pid"
        elif [ $? = 255 ]; then
            process="host unavailable"
        elif [ "${responds[$node]}" = yes ]; then
            process="running (externally managed)"
        else
            process="not running"
        fi
        note "$node: ${state[$node]}, ${address[$node]}, $process" 2>&1
    done
}

status() {
    open_cluster
    list_nodes
    "$quorate" status "${client[@]}"
}

stop() {
    local node pid ending=() unknown=()
    local -A pids=()
    lock_cluster
    open_cluster
    for node in "${all[@]}"; do
        if find_node "$node"; then
            pids[$node]=$pid
        elif [[ $?/${state[$node]} = 255/member || ${responds[$node]} = yes ]]; then
            unknown+=("$node")
        fi
    done
    for node in "${!pids[@]}"; do
        stop_process "$node" "${pids[$node]}" &
        ending+=($!)
    done
    for pid in "${ending[@]}"; do
        wait "$pid" || die "failed to stop a node; see the error above."
    done
    say "Stopped ${#ending[@]} nodes (data retained)"
    [ ${#unknown[@]} = 0 ] || die "${unknown[*]} may still be running." \
        "The host is unavailable, or the node is not managed by this script."
}
