# shellcheck shell=bash disable=SC2034,SC2154
# --add, --remove and --replace of scripts/bootstrap-cluster.

# inherit_address TEMPLATE NODE ADDRESS: translates a listen address of the template for the new
# node. Fails if the address belongs to an interface of the template's host.
inherit_address() {
    local host=${3%:*} port=${3##*:}
    [[ $3 = *:* ]] || { echo "$3"; return 0; }
    if [ "$host" = "${address[$1]%:*}" ]; then
        host=${address[$2]%:*}
    elif is_remote && [[ ! $host =~ ^(0\.0\.0\.0|\[::1?\]|127\..*|localhost)$ ]]; then
        return 1
    fi
    # Other ports than the node's own stay the same, unless both nodes share a host.
    if [[ $port = "$(port_of "$1")" || $(host_of "$1") = "$(host_of "$2")" ]]; then
        port=$((port + $(port_of "$2") - $(port_of "$1")))
    fi
    echo "$host:$port"
}

# inherit_settings TEMPLATE NODE: copies the listeners and files, which `quorate enroll` omits.
inherit_settings() {
    local file=$dir/$2.toml heading='# Inherited by bootstrap-cluster' key value text
    ! grep -q "^$heading" "$file" || return 0
    text=$(sed '/^# Loopback only/d' "$file")$'\n\n'"$heading from ${config[$1]}."
    for key in http_listen admin_listen redis_listen http_certificate http_key http_insecure \
        backup_key; do
        value=$(setting $key "${config[$1]}" | sed -n 1p)
        [ -n "$value" ] || continue
        if [[ $key != *_listen ]]; then
            value=${value/#"$1/"/$2/}
        elif ! value=$(inherit_address "$1" "$2" "$value"); then
            # Without the default of `quorate enroll`, require_listeners sees that it is missing.
            text=$(sed "/^$key *=/d" <<<"$text")
            continue
        fi
        [ $key = http_insecure ] || value=\"$value\"
        text=$(sed "/^$key *=/d" <<<"$text")$'\n'"$key = $value"
    done
    printf '%s\n' "$text" >"$file.new"
    mv "$file.new" "$file"
}

# require_listeners TEMPLATE NODE: fails until the addresses that cannot be inherited are set.
require_listeners() {
    local key value missing=()
    for key in http_listen admin_listen redis_listen; do
        value=$(setting $key "${config[$1]}" | sed -n 1p)
        inherit_address "$1" "$2" "$value" >/dev/null || [ -n "$(setting $key "$2.toml")" ] ||
            missing+=("$key")
    done
    [ ${#missing[@]} = 0 ] || die "host-specific addresses in ${config[$1]}: ${missing[*]}." \
        "Set them in $dir/$2.toml, and repeat the command."
}

# find_new_node STATE TARGET [OLD_NODE]: prints the node in this state that an earlier run of the
# command has created. TARGET is a host, a local node's name, or empty for a local replacement.
find_new_node() {
    local node
    for node in "${all[@]}"; do
        [ "${state[$node]}" = "$1" ] || continue
        ! contains "$node" "${old_nodes[@]}" "${new_nodes[@]}" || continue
        [[ $1 = member || ${config[$node]} = "$node.toml" ]] || continue
        if is_remote; then
            [ "$(host_of "$node")" = "$(host_in "$2")" ] || continue
        elif [ -n "$2" ]; then
            [ "$node" = "$2" ] || continue
        else
            [ "${region_of[$node]}/${zone[$node]}" = "${region_of[$3]}/${zone[$3]}" ] || continue
        fi
        echo "$node"
        return 0
    done
}

# require_placement NODE REGION ZONE: an empty region or zone matches any.
require_placement() {
    [[ ${2:-${region_of[$1]}} = "${region_of[$1]}" && ${3:-${zone[$1]}} = "${zone[$1]}" ]] ||
        die "$1 already exists at ${address[$1]}, in ${region_of[$1]}, zone ${zone[$1]}." \
            "To place it elsewhere, first run --remove $1."
}

# Checks a new host, and records its login. A login that a member depends on cannot change.
add_host() {
    local host login node
    host=$(host_in "$1")
    login=$(login_of "$host")
    if [[ $1 = *@* && ${1%@*}@$host != "$login" ]]; then
        for node in "${all[@]}"; do
            [[ ${state[$node]} != member || $(host_of "$node") != "$host" ]] ||
                die "$node already uses the login $login." "Omit the user name."
        done
        login=${1%@*}@$host
    fi
    reach "$login"
    record "login-$host" "$login"
}

# start_new_node TEMPLATE TARGET REGION ZONE WEIGHT: enrolls and starts a node, as far as an
# interrupted command has not done so. Appends it to `new_nodes`.
start_new_node() {
    local node args=(${3:+--region "$3"} ${4:+--zone "$4"} ${5:+--weight "$5"})
    node=$(find_new_node enrolled "$2" "$1")
    if [ -z "$node" ]; then
        if is_remote; then args+=(--host "${2#*@}"); else args+=(${2:+--name "$2"}); fi
        node=$("$quorate" enroll "$dir" "${args[@]}" -o json |
            sed -n 's/.*"name": *"\([^"]*\)".*/\1/p')
        refresh
    fi
    require_placement "$node" "$3" "$4"
    new_nodes+=("$node")
    ! find_node "$node" || return 0
    say "Starting $node at ${address[$node]}"
    inherit_settings "$1" "$node"
    require_listeners "$1" "$node"
    deploy_node "$node"
    start_node "$node"
}

# Succeeds when a node has left the cluster and delivered its hints.
probe_hints() {
    refresh --endpoint "${address[$1]}"
    case ${state[$1]} in
    member) reason="$1 is still a member." ;;
    draining) reason="$1 still has hints." ;;
    *) return 0 ;;
    esac
    diagnose_cluster
}

# This also succeeds for a revoked node. A member may not know yet that the change is done.
probe_revocation() {
    local report
    report=$("$quorate" access revoke "$1" --kind node "${client[@]}" 2>&1) ||
        reason=${report:-The revocation has failed.}
}

# Stops a node that is not a member, and keeps it from being started again. Its data stays.
retire() {
    [ "${config[$1]}" != - ] || return 0
    if [ -z "$dead" ]; then
        wait_for $settle_timeout_s "$1 has delivered its hints" \
            "To abandon its hints, stop $1 before you repeat the command." probe_hints "$1"
    elif [ "${state[$1]}" = member ]; then
        die "$1 is still a member." "See 'quorate status', and then repeat the command."
    fi
    stop_node "$1"
    wait_for 10 "$1 is revoked" "Repeat the command." probe_revocation "$1"
    on "$1" rm -f "$1/node.key" || note "$1: delete $1/node.key from its host manually"
    rm -f "$dir/$1/node.key"
    mv "$dir/$1.toml" "$dir/$1.toml.removed"
    note "$1: removed; data directory retained"
}

# Appends the removal of a member to `changes`.
plan_removal() {
    if [ -n "$dead" ]; then
        [ "${responds[$1]}" = no ] || die "$1 is still reachable." "Omit --dead."
        changes+=(--dead "$1")
    else
        [ "${responds[$1]}" = yes ] || die "$1 is unreachable." \
            "Start it, or add --dead if it is permanently lost."
        changes+=(--leave "$1")
    fi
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
    local node count=0
    case $action in add) count=1 ;; replace) count=${#old_nodes[@]} ;; esac
    if is_remote; then
        [ ${#new_hosts[@]} = "$count" ] || wrong "--$action requires one host per new node"
    elif [ "$action" = add ]; then
        [[ ${new_hosts[*]} =~ ^node-[0-9]+$ ]] ||
            wrong "--add requires a new name for a local cluster, such as node-$((${#all[@]} + 1))"
    elif [ ${#new_hosts[@]} != 0 ]; then
        wrong "--$action does not accept a host for a local cluster"
    fi
    for node in "${old_nodes[@]}"; do
        [[ ${config[$node]:-} = "$node.toml" || -e $dir/$node.toml.removed ]] ||
            die "$node.toml not found in $dir." \
                "Use 'quorate cluster leave' for machines and externally managed nodes."
    done
}

start_addition() {
    local node target=${new_hosts[0]}
    node=$(find_new_node member "$target")
    if [ -n "$node" ]; then
        require_placement "$node" "$new_region" "$new_zone"
        note "$node at ${address[$node]} is already a member"
        return 0
    fi
    ! is_remote || add_host "$target"
    for node in "${all[@]}"; do
        [[ ${state[$node]} = member && ${config[$node]} != - ]] || continue
        start_new_node "$node" "$target" "$new_region" "$new_zone" ''
        return 0
    done
    die "no member's configuration found in $dir." "Copy one there."
}

start_replacements() {
    local index old target existing pending=()
    for index in "${!old_nodes[@]}"; do
        old=${old_nodes[index]}
        target=${new_hosts[index]:-}
        existing=$(find_new_node member "$target" "$old")
        if [ "${state[$old]}" != member ]; then
            [[ -n $existing && ${zone[$existing]} = "${zone[$old]}" ]] ||
                die "$old is not a member." "Use --remove and --add."
            note "$old is already replaced"
            continue
        fi
        if is_remote; then
            [ -z "$existing" ] || die "$existing already runs on $target." "Use another host."
            add_host "$target"
        fi
        pending+=("$index")
    done
    for index in "${pending[@]}"; do
        old=${old_nodes[index]}
        # A dead node may only hang, and hold ports that its replacement needs.
        [ -z "$dead" ] || stop_node "$old"
        start_new_node "$old" "${new_hosts[index]:-}" "${region_of[$old]}" "${zone[$old]}" \
            "${weight[$old]}"
    done
}

# Succeeds when this machine and the members can reach a new node. A layout change would stall
# without the members, but the replacement of dead nodes does not wait for them.
probe_new_node() {
    # The members list a node that they have heard from, but that has not joined, in this note.
    local overview pattern='"code":"node_not_joined","severity":"info","nodes":\[[^]]*"'$1'"'
    refresh
    if [ "${responds[$1]}" != yes ]; then
        diagnose_silent_node "$1"
    elif [[ -z $dead && ${state[$1]} != member ]]; then
        if ! overview=$("$quorate" status "${client[@]}" -o json 2>&1); then
            reason=${overview:-The status is unknown.}
            give_up_after $fault_grace_s "See --status, and repeat the command."
            return 0
        fi
        [[ ! $overview =~ $pattern ]] || return 0
        reason="$1 responds to this machine, but the members have not heard from it."
        give_up_after $fault_grace_s \
            "Check that no firewall blocks UDP between ${address[$1]} and the members."
    fi
}

# Adds, removes or replaces nodes in one layout change, which leaves staged changes alone.
change() {
    local node new_nodes=() changes=()
    lock_cluster
    require_created
    open_cluster
    check_arguments
    await_layout
    refresh
    for node in "${old_nodes[@]}"; do
        [ "${state[$node]}" != member ] || plan_removal "$node"
    done
    case $action in
    add) start_addition ;;
    remove) check_replica_count ;;
    replace) start_replacements ;;
    esac
    for node in "${old_nodes[@]}"; do [ -z "$dead" ] || stop_node "$node"; done
    for node in "${new_nodes[@]}"; do
        wait_for $ready_timeout_s "$node is reachable" "To discard it, use --remove $node." \
            probe_new_node "$node"
        changes+=(--join "$dir/$node/node.json")
    done
    if [ ${#changes[@]} != 0 ]; then
        # The new nodes keep running after a failure, because the change may have been accepted.
        apply "Repeat the command, or discard a new node with --remove." "${changes[@]}"
    fi
    for node in "${old_nodes[@]}"; do retire "$node"; done
    say "Completed in $SECONDS s"
}
