# shellcheck shell=bash disable=SC2034,SC2154
# Creation, start, --status and --stop of scripts/bootstrap-cluster.

make_cluster() {
    local count args=() login logins=() index names shared_ports=0
    require_own_records
    if is_remote; then
        for login in "${new_hosts[@]}"; do
            logins+=("$(tr -d '[]' <<<"$login")")
            reach "${logins[-1]}"
        done
        IFS=, read -ra names <<<"${regions:-local}"
        [ -n "$per_machine" ] ||
            size_machines --regions ${#names[@]} ${partitions:+--partitions "$partitions"}
        for index in "${!logins[@]}"; do
            require_free_ports "${logins[index]}" \
                $((${base_port:-7400} + index * per_machine + 1)) "$per_machine"
        done
        count=$((${#logins[@]} * per_machine))
        args+=(--host "$(IFS=,; echo "${new_hosts[*]#*@}")")
    else
        per_machine=${per_machine:-1}
        count=${nodes:-$((3 * per_machine))}
        # The machines' own ports count down from the base port.
        [ "$per_machine" = 1 ] || shared_ports=$((count / per_machine))
        base_port=${base_port:-$(($(free_base_port $((count + shared_ports))) + shared_ports))}
    fi
    args+=(--nodes "$count" --nodes-per-machine "$per_machine")
    args+=(${regions:+--regions "$regions"} ${zones:+--zones "$zones"})
    args+=(${partitions:+--partitions "$partitions"} ${base_port:+--base-port "$base_port"})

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
    "$quorate" init "$dir" "${args[@]}" -o json >/dev/null || {
        if ! cluster_exists; then
            delete_records
            rm "$records/lock"
            rmdir "$records"
        fi
        exit 1
    }
}

# Starts the stopped machines that have members, and appends them to `started`. Lists the others in
# `failed`.
start_members() {
    local node machine
    failed=()
    for node in "${member_leads[@]}"; do
        machine=${machine_of[$node]}
        ! contains "$machine" "${started[@]}" || continue
        if [ "${responds[$node]}" = yes ] || find_node "$node"; then
            continue
        elif [ $? = 255 ] || [ "${config[$node]}" = - ]; then
            failed+=("$machine")
        else
            deploy_node "$node"
            start_node "$node"
            started+=("$machine")
        fi
    done
}

# Succeeds when a member's machine is ready. Starts the machines that were still shutting down when
# this command began. Any machine that has exited ends the wait, because all must become ready.
probe_member() {
    local node machine count=${#started[@]}
    probe_ready "$1"
    [ -n "$reason" ] || return 0
    for machine in "${started[@]}"; do
        node=${lead_of[$machine]}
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

up() {
    local node machine started=() failed=() count=0 add_argument=HOST
    local hint="If a machine is permanently lost, use --replace MACHINE --dead."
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
    is_created || rm -rf "$dir"/node-*/data
    open_cluster
    start_members
    replace_expired_certificates
    if ! is_created && [ ${#failed[@]} = 0 ]; then
        found_cluster
        rm "$records/unfounded"
    fi
    # The started nodes may know a later layout than this directory.
    while [ ${#started[@]} != "$count" ]; do
        count=${#started[@]}
        # A node that is slow to start may be the only one that knows that layout.
        wait_for $ready_timeout_s "the started nodes respond" '' probe_responses "${started[@]}"
        for machine in "${started[@]}"; do
            node=${lead_of[$machine]}
            [ "${state[$node]}" = member ] || stop_node "$node"
        done
        start_members
    done
    is_created || hint="Repeat the command, or run --stop and create a cluster in new directories."
    [ ${#failed[@]} = 0 ] ||
        die "failed to start ${failed[*]}: host unavailable, or configuration not found in $dir." \
            "$hint"
    for node in "${member_leads[@]}"; do
        wait_for $ready_timeout_s "${machine_of[$node]} is ready" '' probe_member "$node"
    done
    list_machines
    say "Cluster ready in $SECONDS s"
    is_remote || add_argument=$(suggest_name)
    cat <<END

  export QUORATE_CONFIG=$(printf %q "$dir/client.toml")
  alias quorate=$(printf %q "$quorate")

  quorate status
  quorate bucket create greetings
  quorate put greetings hello 'good morning'
  quorate get greetings hello
$(token_example)

Add a machine: $(this_command --add "$add_argument")
Stop all:      $(this_command --stop)

The nodes do not survive a reboot. To run them with systemd, see
docs/operating/bootstrap-cluster.md.
END
}

# Prints the addresses for clients of a node's machine, as far as they are known.
client_addresses() {
    [[ ${config[$1]} != - && ${state[$1]} != removed ]] || return 0
    "$quorate" bootstrap addresses "$dir/${config[$1]}" 2>/dev/null || true
}

# Shows how to use the first token, without printing it. A cluster from before 0.4.0 has none.
token_example() {
    local file=$dir/client/token.header node addresses url
    [ -e "$file" ] || return 0
    printf '\nHTTP and Redis clients need a token. The first one is in %s\n' "$file"
    for node in "${member_leads[@]}"; do
        addresses=$(client_addresses "$node")
        # An HTTPS URL needs the name in its certificate.
        [[ $addresses =~ ^HTTP\ ([^,]+) ]] || continue
        url=http://${BASH_REMATCH[1]}/v1/buckets
        if is_remote; then
            printf "  ssh %q 'curl -sS -H @- %s' <%q\n" "$(login_of "$(host_of "$node")")" \
                "$url" "$file"
        else
            printf '  curl -H @%q %s\n' "$file" "$url"
        fi
        return 0
    done
}

# Prints the state, process and addresses of a node's machine.
describe_machine() {
    local other pid process count location addresses
    if find_node "$1"; then
        process="pid $pid"
    elif [ $? = 255 ]; then
        process="host unavailable"
    elif [ "${responds[$1]}" = yes ]; then
        process="running (externally managed)"
    else
        process="not running"
    fi
    count=$(count_colocated "$1" "${state[$1]}")
    location=${address[$1]}
    [ "$count" = 1 ] || location="$count nodes on $(host_of "$1")"
    addresses=$(client_addresses "$1")
    process+=${addresses:+, $addresses}
    note "${machine_of[$1]}: ${state[$1]}, $location, $process" 2>&1
    for other in $(colocated "$1"); do
        [ "${state[$other]}" = "${state[$1]}" ] || note "  $other: ${state[$other]}" 2>&1
    done
}

list_machines() {
    local node
    for node in "${leads[@]}"; do describe_machine "$node"; done
}

status() {
    open_cluster
    list_machines
    "$quorate" status "${client[@]}"
}

stop() {
    local node pid ending=() unknown=()
    local -A pids=()
    lock_cluster
    open_cluster
    for node in "${leads[@]}"; do
        if find_node "$node"; then
            pids[$node]=$pid
        elif [[ $?/${state[$node]} = 255/member || ${responds[$node]} = yes ]]; then
            unknown+=("${machine_of[$node]}")
        fi
    done
    for node in "${!pids[@]}"; do
        stop_process "$node" "${pids[$node]}" &
        ending+=($!)
    done
    for pid in "${ending[@]}"; do
        wait "$pid" || die "failed to stop a machine; see the error above."
    done
    say "Stopped ${#ending[@]} machines (data retained)"
    [ ${#unknown[@]} = 0 ] || die "${unknown[*]} may still be running." \
        "The host is unavailable, or the machine is not managed by this script."
}
