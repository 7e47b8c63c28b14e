# shellcheck shell=bash disable=SC2034,SC2154
# --add, --remove and --replace of scripts/bootstrap-cluster.

# find_new_node STATE TARGET [OLD_NODE]: prints a node of the machine in this state that an earlier
# run of the command has created. TARGET is a host, a local machine's name, or empty for a local
# replacement.
find_new_node() {
    local node
    for node in "${leads[@]}"; do
        [ "${state[$node]}" = "$1" ] || continue
        ! contains "${machine_of[$node]}" "${old_machines[@]}" "${new_machines[@]}" || continue
        [[ $1 = member || ${config[$node]} != - ]] || continue
        if is_remote; then
            [ "$(host_of "$node")" = "$(host_in "$2")" ] || continue
        elif [ -n "$2" ]; then
            [ "${machine_of[$node]}" = "$2" ] || continue
        else
            [ "${region_of[$node]}/${zone[$node]}" = "${region_of[$3]}/${zone[$3]}" ] || continue
        fi
        echo "$node"
        return 0
    done
}

# require_placement NODE REGION ZONE: an empty region or zone matches any. Also checks the option
# --nodes-per-machine.
require_placement() {
    local machine=${machine_of[$1]} count
    [[ ${2:-${region_of[$1]}} = "${region_of[$1]}" && ${3:-${zone[$1]}} = "${zone[$1]}" ]] ||
        die "$machine already exists at ${address[$1]}, in ${region_of[$1]}, zone ${zone[$1]}." \
            "To place it elsewhere, first run --remove $machine."
    count=$(count_colocated "$1" "${state[$1]}")
    [ "${per_machine:-$count}" = "$count" ] ||
        die "$machine already exists, with a node count of $count." \
            "Omit --nodes-per-machine, or first run --remove $machine."
}

# Checks a new host, and records its login. A login that a member depends on cannot change.
add_host() {
    local host login node
    host=$(host_in "$1")
    login=$(login_of "$host")
    if [[ $1 = *@* && ${1%@*}@$host != "$login" ]]; then
        for node in "${all[@]}"; do
            [[ ${state[$node]} != member || $(host_of "$node") != "$host" ]] ||
                die "${machine_of[$node]} already uses the login $login." "Omit the user name."
        done
        login=${1%@*}@$host
    fi
    reach "$login"
    record "login-$host" "$login"
}

# enroll TEMPLATE TARGET OPTION…: enrolls a machine like the template, by default of the same size.
enroll() {
    local count=${per_machine:-$(count_colocated "$1" member)} args=("${@:3}") name_option=--name
    local capacity
    [ "$count" = 1 ] || args+=(--nodes "$count") name_option=--machine
    if is_remote && [[ -z $per_machine && $count != 1 ]]; then
        capacity=$(capacity_of "$(login_of "$(host_in "$2")")")
        [ "$capacity" -ge "$count" ] ||
            die "host too small: $2 has cores and memory for $capacity of $count nodes." \
                "Use a larger host, or set the node count with --nodes-per-machine."
    fi
    ! is_remote || name_option=--host
    "$quorate" enroll "$dir" --template "$dir/${config[$1]}" "${args[@]}" \
        ${2:+"$name_option" "${2#*@}"} -o json >/dev/null
    refresh
}

# start_new_machine TEMPLATE TARGET REGION ZONE WEIGHT: enrolls and starts a machine, as far as an
# interrupted command has not done so. Appends it to `new_machines`.
start_new_machine() {
    local node
    ! is_remote || add_host "$2"
    node=$(find_new_node enrolled "$2" "$1")
    if [ -z "$node" ]; then
        enroll "$1" "$2" ${3:+--region "$3"} ${4:+--zone "$4"} ${5:+--weight "$5"}
        # It has the highest node ids.
        node=${leads[-1]}
    fi
    require_placement "$node" "$3" "$4"
    new_machines+=("${machine_of[$node]}")
    ! find_node "$node" || return 0
    say "Starting ${machine_of[$node]} on $(host_of "$node")"
    deploy_node "$node"
    start_node "$node"
}

# Succeeds when all nodes of a machine have left the cluster and delivered their hints.
probe_hints() {
    local node endpoints=()
    for node in ${nodes_of[$1]}; do endpoints+=(--endpoint "${address[$node]}"); done
    refresh "${endpoints[@]}"
    for node in ${nodes_of[$1]}; do
        case ${state[$node]} in
        member) reason="$node is still a member." ;;
        draining) reason="$node still has hints." ;;
        esac
    done
    [ -z "$reason" ] || diagnose_cluster
}

# This also succeeds for a revoked node. A member may not know yet that the change is done.
probe_revocation() {
    local report
    report=$("$quorate" access revoke "$1" --kind node "${client[@]}" 2>&1) ||
        reason=${report:-The revocation has failed.}
}

# Stops a machine without members, and keeps it from being started again. Its data stays.
retire() {
    local node lead=${lead_of[$1]} keys=()
    [ "${config[$lead]}" != - ] || return 0
    if [ -z "$dead" ]; then
        wait_for $settle_timeout_s "$1 has delivered its hints" \
            "To abandon its hints, stop $1 before you repeat the command." probe_hints "$1"
    elif [ "${state[$lead]}" = member ]; then
        die "$1 is still a member." "See 'quorate status', and then repeat the command."
    fi
    stop_node "$lead"
    for node in ${nodes_of[$1]}; do
        wait_for 10 "$node is revoked" "Repeat the command." probe_revocation "$node"
        keys+=("$node/node.key")
    done
    on "$lead" rm -f "${keys[@]}" || note "$1: delete ${keys[*]} from its host manually"
    rm -f "${keys[@]/#/"$dir/"}"
    mv "$dir/$1.toml" "$dir/$1.toml.removed"
    note "$1: removed; data retained"
}

# Appends the removal of a machine's members to `changes`.
plan_removal() {
    local node
    for node in $(colocated "${lead_of[$1]}" member); do
        if [ -n "$dead" ]; then
            [ "${responds[$node]}" = no ] || die "$node is still reachable." \
                "Omit --dead, or stop $1."
            changes+=(--dead "$node")
        else
            [ "${responds[$node]}" = yes ] || die "$node is unreachable." \
                "Start it, or add --dead if $1 is permanently lost."
            changes+=(--leave "$node")
        fi
    done
}

check_arguments() {
    local name count=0
    case $action in add) count=1 ;; replace) count=${#old_machines[@]} ;; esac
    if is_remote; then
        [ ${#new_hosts[@]} = "$count" ] || wrong "--$action requires one host per new machine"
    elif [ "$action" = add ]; then
        [[ ${new_hosts[*]} =~ ^(node|machine)-[0-9]+$ ]] ||
            wrong "--add requires a new name for a local cluster, such as $(suggest_name)"
    elif [ ${#new_hosts[@]} != 0 ]; then
        wrong "--$action does not accept a host for a local cluster"
    fi
    for name in "${old_machines[@]}"; do
        [[ -n ${nodes_of[$name]:-} || -z ${machine_of[$name]:-} ]] ||
            die "$name is one of the nodes of ${machine_of[$name]}." \
                "Name the machine, or use 'quorate cluster leave' for a single node."
        [[ -n ${nodes_of[$name]:-} && (-e $dir/$name.toml || -e $dir/$name.toml.removed) ]] ||
            die "$name.toml not found in $dir." \
                "Use 'quorate cluster leave' for externally managed nodes."
    done
}

start_addition() {
    local node template='' target=${new_hosts[0]}
    node=$(find_new_node member "$target")
    if [ -n "$node" ]; then
        require_placement "$node" "$new_region" "$new_zone"
        note "${machine_of[$node]} on $(host_of "$node") is already a member"
        return 0
    fi
    # The template is the first machine of the requested region, or else the first of all.
    for node in "${member_leads[@]}"; do
        [ "${config[$node]}" != - ] || continue
        [ "${region_of[$node]}" != "$new_region" ] || { template=$node; break; }
        template=${template:-$node}
    done
    [ -n "$template" ] || die "no member's configuration found in $dir." "Copy one there."
    start_new_machine "$template" "$target" "$new_region" "$new_zone" ''
}

# start_replacement MACHINE TARGET
start_replacement() {
    local old=${lead_of[$1]} existing
    existing=$(find_new_node member "$2" "$old")
    if [ "${state[$old]}" != member ]; then
        [[ -n $existing && ${zone[$existing]} = "${zone[$old]}" ]] ||
            die "$1 is not a member." "Use --remove and --add."
        note "$1 is already replaced"
    elif is_remote && [ -n "$existing" ]; then
        die "${machine_of[$existing]} already runs on $2." "Use another host."
    else
        start_new_machine "$old" "$2" "${region_of[$old]}" "${zone[$old]}" "${weight[$old]}"
    fi
}

# Adds, removes or replaces machines in one layout change, which leaves staged changes alone.
change() {
    local node machine index joining new_machines=() changes=()
    local hint="Repeat the command, or discard a new machine with --remove."
    [ "$action" != remove ] || hint="If too few machines would remain, use --replace or --add."
    open_for_change
    check_arguments
    await_layout
    for machine in "${old_machines[@]}"; do plan_removal "$machine"; done
    [ "$action" != add ] || start_addition
    for index in "${!old_machines[@]}"; do
        machine=${old_machines[index]}
        # A dead node may only hang, and hold ports that its replacement needs.
        [ -z "$dead" ] || stop_node "${lead_of[$machine]}"
        [ "$action" != replace ] || start_replacement "$machine" "${new_hosts[index]:-}"
    done
    for machine in "${new_machines[@]}"; do
        read -ra joining <<<"${nodes_of[$machine]}"
        wait_for $ready_timeout_s "$machine is reachable" "To discard it, use --remove $machine." \
            probe_new_nodes "${joining[@]}"
        for node in "${joining[@]}"; do changes+=(--join "$dir/$node/node.json"); done
    done
    # The new nodes keep running after a failure, because the change may have been accepted.
    [ ${#changes[@]} = 0 ] || apply "$hint" "${changes[@]}"
    for machine in "${old_machines[@]}"; do retire "$machine"; done
    for machine in "${new_machines[@]}"; do describe_machine "${lead_of[$machine]}"; done
    say "Completed in $SECONDS s"
}
