# shellcheck shell=bash disable=SC2034,SC2154
# The cluster directory and the membership, for scripts/bootstrap-cluster.
#
# A machine is a configuration file NAME.toml, and the process that runs its nodes. Functions take
# any of its nodes to identify it.
#
# DIR/bootstrap has one file per record:
#   mode                     `local` or `ssh`; also shows that this script manages the cluster
#   options                  the creation options
#   binary, ssh, remote-dir  QUORATE_BINARY, QUORATE_SSH and REMOTE_DIR
#   login-HOST               the ssh destination of a host
#   unfounded                exists until a new cluster on other hosts is founded
#   rollout                  a node of each machine that an unfinished --restart has touched
#   growth                   the checksums of the hosts' configurations during a --grow

readonly records=$dir/bootstrap

recorded() { cat "$records/$1" 2>/dev/null || true; }
record() { printf '%s\n' "$2" >"$records/.new" && mv "$records/.new" "$records/$1"; }

record_names='mode|options|binary|ssh|remote-dir|(login|machine)-.+|unfounded|rollout|growth|\.new'
readonly record_names

# Rejects a DIR/bootstrap that this script has not created. The script creates the lock file first.
require_own_records() {
    local names
    [ -e "$records" ] || return 0
    names=$(ls -A "$records/")
    [ -n "$names" ] || return 0
    [ -f "$records/lock" ] && ! grep -qvxE "lock|$record_names" <<<"$names" ||
        die "$records contains unrelated files." "Use another directory."
}

delete_records() {
    local file
    for file in "$records"/{*,.new}; do
        [[ ! ${file##*/} =~ ^($record_names)$ ]] || rm -f "$file"
    done
}

cluster_exists() { [ -e "$dir/layout.json" ]; }
is_remote() { [ "$mode" = ssh ]; }
is_created() { [ ! -e "$records/unfounded" ]; }

require_created() {
    is_created || die "the creation of the cluster in $dir is unfinished." \
        "Finish it with: $(this_command)"
}

# Sets `mode`, `remote_dir`, `ssh_command` and `binary`, for an existing or a new cluster.
load_records() {
    local ssh=${QUORATE_SSH:-}
    cluster_id=
    if cluster_exists; then
        mode=$(recorded mode)
        [ -n "$mode" ] || die "the cluster in $dir is not managed by this script." \
            "Start its nodes with: quorate server --config FILE"
        remote_dir=$(recorded remote-dir)
        ! is_remote || [ "${REMOTE_DIR:-$remote_dir}" = "$remote_dir" ] ||
            die "REMOTE_DIR is '$REMOTE_DIR', but the cluster was created in '$remote_dir'." \
                "Unset REMOTE_DIR."
        ssh=${ssh:-$(recorded ssh)}
        binary=${binary:-$(recorded binary)}
    elif [[ $action = up && -n $may_create ]]; then
        mode=local
        [ -z "$hosts" ] || mode=ssh
        remote_dir=${REMOTE_DIR:-quorate}
    else
        die "no cluster found in $dir." "To create one, specify --nodes or --hosts. See --help."
    fi
    read -ra ssh_command <<<"${ssh:-ssh -o BatchMode=yes -o ConnectTimeout=10}"
}

# Excludes other commands until this script exits. The lock is on file descriptor 9.
lock_cluster() {
    exec 9>"$records/lock"
    flock --wait 5 9 || die "another bootstrap-cluster command is running in $dir."
}

open_cluster() {
    cluster_id=$(read_cluster_id)
    [ -n "$cluster_id" ] || die "no cluster id found in $dir/layout.json."
    refresh
}

# Updates client.toml, and loads `all`, the names of all nodes, and the other columns by name.
# Also groups the nodes by machine.
declare -A state responds address region_of zone weight config
# shellcheck disable=SC2120
refresh() {
    local table node columns
    table=$("$quorate" cluster refresh "${client[@]}" "$@")
    all=()
    while read -r node columns; do
        all+=("$node")
        read -r "state[$node]" "responds[$node]" "address[$node]" "region_of[$node]" \
            "zone[$node]" "weight[$node]" "config[$node]" <<<"$columns"
    done < <(tail -n +2 <<<"$table")
    group_nodes
}

# Loads `machines`, their names in order, `machine_of` by node, and `nodes_of` by machine. `leads`
# has one node of each machine, which is a member if possible, and `lead_of` has it by machine.
# `member_leads` has only the members among them.
declare -A machine_of nodes_of lead_of
group_nodes() {
    local node machine
    machines=() leads=() member_leads=() machine_of=() nodes_of=() lead_of=()
    for node in "${all[@]}"; do
        machine=${config[$node]%.toml}
        [ "$machine" != - ] || machine=$(removed_machine_of "$node")
        machine=${machine:-$node}
        machine_of[$node]=$machine
        if [ -z "${nodes_of[$machine]:-}" ]; then
            machines+=("$machine")
            lead_of[$machine]=$node
        elif [[ ${state[$node]} = member && ${state[${lead_of[$machine]}]} != member ]]; then
            lead_of[$machine]=$node
        fi
        nodes_of[$machine]+="$node "
    done
    for machine in "${machines[@]}"; do
        leads+=("${lead_of[$machine]}")
        [ "${state[${leads[-1]}]}" != member ] || member_leads+=("${leads[-1]}")
    done
}

# colocated NODE [STATE]: prints the nodes of this node's machine, or those of them in this state.
colocated() {
    local node
    for node in ${nodes_of[${machine_of[$1]}]}; do
        [ "${state[$node]}" != "${2:-${state[$node]}}" ] || echo "$node"
    done
}

count_colocated() { colocated "$@" | wc -l; }

# Prints an unused name for a new machine of a local cluster.
suggest_name() {
    local prefix=node number=$((${#all[@]} + 1))
    [ ${#machines[@]} = ${#all[@]} ] || prefix=machine number=$((${#machines[@]} + 1))
    echo "$prefix-$number"
}

host_of() { tr -d '[]' <<<"${address[$1]%:*}"; }
port_of() { echo "${address[$1]##*:}"; }

# contains WORD WORD…: whether the first word is among the others.
contains() { [[ " ${*:2} " = *" $1 "* ]]; }
