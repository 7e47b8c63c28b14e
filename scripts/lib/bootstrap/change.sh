# shellcheck shell=bash disable=SC2034,SC2154
# --add, --remove and --replace of scripts/bootstrap-cluster.

# inherit_address TEMPLATE NODE ADDRESS [PORT]: translates a listen address of the template for the
# new node's machine. If that needs another port, it is PORT, or else has the same distance from the
# node's own. Fails if the address belongs to an interface of the template's host.
inherit_address() {
    local host=${3%:*} port=${3##*:}
    [[ $3 = *:* ]] || { echo "$3"; return 0; }
    if [ "$host" = "${address[$1]%:*}" ]; then
        host=${address[$2]%:*}
    elif is_remote && [[ ! $host =~ ^(0\.0\.0\.0|\[::1?\]|127\..*|localhost)$ ]]; then
        return 1
    fi
    # The port stays the same, unless it is a single node's own, or both nodes share a host.
    if [[ $port/$(count_siblings "$1") = "$(port_of "$1")/1" ]] ||
        [ "$(host_of "$1")" = "$(host_of "$2")" ]; then
        port=${4:-$((port + $(port_of "$2") - $(port_of "$1")))}
    fi
    echo "$host:$port"
}

# template_value TEMPLATE KEY: prints a setting of the template's machine, or of its first node.
template_value() {
    { setting "machine_$2" "${config[$1]}"; setting "$2" "${config[$1]}"; } | sed -n 1p
}

# target_key NODE KEY: a machine with several nodes inherits addresses as a whole.
target_key() {
    [[ $2 != *_listen || $(count_siblings "$1") = 1 ]] || printf machine_
    echo "$2"
}

# inherit_settings TEMPLATE NODE: copies the listeners and files, which `quorate enroll` omits.
inherit_settings() {
    local file=$dir/${config[$2]} heading='# Inherited by bootstrap-cluster'
    local name key value text tables port
    ! grep -q "^$heading" "$file" || return 0
    text=$(sed '/^\[nodes\./,$d; /^# Loopback only/d' "$file")
    text+=$'\n\n'"$heading from ${config[$1]}."
    tables=$(sed -n '/^\[nodes\./,$p' "$file")
    for name in http_listen admin_listen redis_listen http_certificate http_key http_insecure \
        backup_key; do
        value=$(template_value "$1" $name)
        [ -n "$value" ] || continue
        key=$(target_key "$2" $name)
        port=
        # Next to a machine's HTTP port are those of nodes. `quorate enroll` has found a free one.
        if [[ $name = http_listen && $(count_siblings "$1")/$(count_siblings "$2") != 1/1 ]]; then
            port=$(setting "$key" "${config[$2]}")
        fi
        if [[ $key != *_listen ]]; then
            value=${value/#"$1/"/$2/}
        elif ! value=$(inherit_address "$1" "$2" "$value" "${port##*:}"); then
            # Without the default of `quorate enroll`, require_listeners sees that it is missing.
            text=$(sed "/^$key *=/d" <<<"$text")
            continue
        fi
        [ "$key" = http_insecure ] || value=\"$value\"
        text=$(sed "/^$key *=/d" <<<"$text")$'\n'"$key = $value"
    done
    printf '%s\n' "$text" ${tables:+'' "$tables"} >"$file.new"
    mv "$file.new" "$file"
}

# require_listeners TEMPLATE NODE: fails until the addresses that cannot be inherited are set.
require_listeners() {
    local name key missing=()
    for name in http_listen admin_listen redis_listen; do
        key=$(target_key "$2" $name)
        inherit_address "$1" "$2" "$(template_value "$1" $name)" >/dev/null ||
            [ -n "$(setting "$key" "${config[$2]}")" ] || missing+=("$key")
    done
    [ ${#missing[@]} = 0 ] || die "host-specific addresses in ${config[$1]}: ${missing[*]}." \
        "Set them in $dir/${config[$2]}, and repeat the command."
}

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
    count=$(count_siblings "$1" "${state[$1]}")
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

# require_capacity HOST COUNT: fails if the host is too small for this many nodes.
require_capacity() {
    local capacity
    [ "$2" != 1 ] || return 0
    capacity=$(capacity_of "$(login_of "$(host_in "$1")")")
    [ "$capacity" -ge "$2" ] ||
        die "host too small: $1 has cores and memory for $capacity of $2 nodes." \
            "Use a larger host, or set the node count with --nodes-per-machine."
}

# enroll TEMPLATE TARGET OPTION…: enrolls a machine, by default of the template's size.
enroll() {
    local count=${per_machine:-$(count_siblings "$1" member)} args=("${@:3}") name_option=--name
    [ "$count" = 1 ] || args+=(--nodes "$count") name_option=--machine
    if is_remote; then
        [ -n "$per_machine" ] || require_capacity "$2" "$count"
        args+=(--host "${2#*@}")
    else
        args+=(${2:+"$name_option" "$2"})
    fi
    "$quorate" enroll "$dir" "${args[@]}" -o json >/dev/null
    refresh
}

# start_new_machine TEMPLATE TARGET REGION ZONE WEIGHT: enrolls and starts a machine, as far as an
# interrupted command has not done so. Appends it to `new_machines`.
start_new_machine() {
    local node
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
    inherit_settings "$1" "$node"
    require_listeners "$1" "$node"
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
    for node in $(siblings "${lead_of[$1]}" member); do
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

# Fails if the removals in `changes` need --accept-fewer-replicas, and the user has not passed it.
check_replica_count() {
    local plan
    [[ ${#changes[@]} != 0 && -z $accept_fewer_replicas ]] || return 0
    plan=$("$quorate" cluster plan "${client[@]}" "${changes[@]}" 2>&1) ||
        die "failed to plan the removal: $plan"
    grep -q '^To apply, run.* --accept-fewer-replicas' <<<"$plan" || return 0
    grep -F '[fewer_replicas]' <<<"$plan" >&2
    die "the removal would reduce the number of replicas; nothing was changed." \
        "Use --replace, run --add first, or pass --accept-fewer-replicas."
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
    ! is_remote || add_host "$target"
    # The template is the first machine of the requested region, or else the first of all.
    for node in "${leads[@]}"; do
        [[ ${state[$node]} = member && ${config[$node]} != - ]] || continue
        [ "${region_of[$node]}" != "$new_region" ] || { template=$node; break; }
        template=${template:-$node}
    done
    [ -n "$template" ] || die "no member's configuration found in $dir." "Copy one there."
    start_new_machine "$template" "$target" "$new_region" "$new_zone" ''
}

start_replacements() {
    local index machine old target existing pending=()
    for index in "${!old_machines[@]}"; do
        machine=${old_machines[index]}
        old=${lead_of[$machine]}
        target=${new_hosts[index]:-}
        existing=$(find_new_node member "$target" "$old")
        if [ "${state[$old]}" != member ]; then
            [[ -n $existing && ${zone[$existing]} = "${zone[$old]}" ]] ||
                die "$machine is not a member." "Use --remove and --add."
            note "$machine is already replaced"
            continue
        fi
        if is_remote; then
            [ -z "$existing" ] ||
                die "${machine_of[$existing]} already runs on $target." "Use another host."
            add_host "$target"
        fi
        pending+=("$index")
    done
    for index in "${pending[@]}"; do
        old=${lead_of[${old_machines[index]}]}
        # A dead node may only hang, and hold ports that its replacement needs.
        [ -z "$dead" ] || stop_node "$old"
        start_new_machine "$old" "${new_hosts[index]:-}" "${region_of[$old]}" "${zone[$old]}" \
            "${weight[$old]}"
    done
}

# Succeeds when this host and the members can reach these new nodes. A layout change would
# stall without the members, but the replacement of dead nodes does not wait for them.
probe_new_nodes() {
    # The members list a node that they have heard from, but that has not joined, in this note.
    local node overview pattern='"code":"node_not_joined","severity":"info","nodes":\[[^]]*"'
    refresh
    for node; do
        [ "${responds[$node]}" = yes ] || { diagnose_silent_node "$node"; return 0; }
    done
    [ -z "$dead" ] || return 0
    if ! overview=$("$quorate" status "${client[@]}" -o json 2>&1); then
        reason=${overview:-The status is unknown.}
        give_up_after $fault_grace_s "See --status, and repeat the command."
        return 0
    fi
    for node; do
        [[ ${state[$node]} = enrolled && ! $overview =~ $pattern$node\" ]] || continue
        reason="$node responds to this machine, but the members have not heard from it."
        give_up_after $fault_grace_s \
            "Check that no firewall blocks UDP between ${address[$node]} and the members."
        return 0
    done
}

# Adds, removes or replaces machines in one layout change, which leaves staged changes alone.
change() {
    local node machine joining new_machines=() changes=()
    lock_cluster
    require_created
    open_cluster
    check_arguments
    await_layout
    refresh
    for machine in "${old_machines[@]}"; do plan_removal "$machine"; done
    case $action in
    add) start_addition ;;
    remove) check_replica_count ;;
    replace) start_replacements ;;
    esac
    for machine in "${old_machines[@]}"; do
        [ -z "$dead" ] || stop_node "${lead_of[$machine]}"
    done
    for machine in "${new_machines[@]}"; do
        read -ra joining <<<"${nodes_of[$machine]}"
        wait_for $ready_timeout_s "$machine is reachable" "To discard it, use --remove $machine." \
            probe_new_nodes "${joining[@]}"
        for node in "${joining[@]}"; do changes+=(--join "$dir/$node/node.json"); done
    done
    if [ ${#changes[@]} != 0 ]; then
        # The new nodes keep running after a failure, because the change may have been accepted.
        apply "Repeat the command, or discard a new machine with --remove." "${changes[@]}"
    fi
    for machine in "${old_machines[@]}"; do retire "$machine"; done
    for machine in "${new_machines[@]}"; do describe_machine "${lead_of[$machine]}"; done
    say "Completed in $SECONDS s"
}
