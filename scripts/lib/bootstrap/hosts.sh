# shellcheck shell=bash disable=SC2034,SC2154
# Commands and processes on the hosts, for scripts/bootstrap-cluster.

# Quotes arguments for any shell. `printf %q` works only for bash, which a host may not use.
quoted() {
    local argument
    for argument; do printf "'%s' " "${argument//\'/\'\\\'\'}"; done
}

# Separates a command's output from what the login scripts print before it.
readonly output_marker=--quorate-output--

# Precedes every remote command. Enters the directory $1, unless it has a node of another cluster
# than $2. In that case the host is as unusable as an unreachable one, so the exit code is ssh's.
# shellcheck disable=SC2016
readonly enter='
    cd "$1" 2>/dev/null || exit 1
    for layout in */layout.json; do
        [ ! -e "$layout" ] || grep -q "\"cluster\": *\"$2\"" "$layout" || {
            echo "$PWD/${layout%/*} belongs to another cluster" >&2
            exit 255
        }
    done
    shift 2
    exec "$@"'

# over_ssh LOGIN COMMAND ARGUMENT…: runs a command in the home directory.
over_ssh() {
    "${ssh_command[@]}" "$1" "echo $output_marker; $(quoted "${@:2}")" 9>&- |
        sed "0,/$output_marker\$/d"
}

in_remote_dir() { over_ssh "$1" sh -c "$enter" enter "$remote_dir" "$cluster_id" "${@:2}"; }

# Prints the host of [USER@]HOST.
host_in() { tr -d '[]' <<<"${1#*@}"; }

login_of() {
    local login
    login=$(recorded "login-$1")
    echo "${login:-$1}"
}

# on NODE COMMAND ARGUMENT…: runs a command on the node's host, in DIR here or in REMOTE_DIR there.
on() {
    if is_remote; then
        in_remote_dir "$(login_of "$(host_of "$1")")" "${@:2}"
    else
        (cd "$dir" && "${@:2}" 9>&-)
    fi
}

# Creates REMOTE_DIR for this login, and checks that no other cluster uses it.
reach() {
    over_ssh "$1" mkdir -p "$remote_dir" ||
        die "failed to connect or write to $1 over ssh; see the error above." \
            "Try: ${ssh_command[*]} $1 true"
    in_remote_dir "$1" true || die "cannot use $remote_dir on $1; see the error above." \
        "Clusters that share a host need different values for REMOTE_DIR and --base-port."
}

# require_free_ports LOGIN FIRST COUNT
require_free_ports() {
    local port sockets
    sockets=$(over_ssh "$1" grep -hs : /proc/net/udp{,6}) || true
    for ((port = $2; port < $2 + $3; port++)); do
        ! grep -q "$(udp_port_pattern $port)" <<<"$sockets" ||
            die "port $port is in use on $1." "Choose other ports with --base-port."
    done
}

# Runs the binary on standard input, without replacing one that is installed.
# shellcheck disable=SC2016
readonly measure='
    trap "rm -f .measure" EXIT
    cat >.measure && chmod 700 .measure && ./.measure bootstrap capacity'

# Prints how many nodes the host of this login can run.
capacity_of() {
    in_remote_dir "$1" sh -c "$measure" <"$quorate" ||
        die "failed to get the cores and memory of $1; see the error above." \
            "Correct QUORATE_BINARY, or set the node count with --nodes-per-machine."
}

# size_machines OPTION…: sets `per_machine` by the smallest of the hosts in `logins`.
size_machines() {
    local login capacities=()
    for login in "${logins[@]}"; do
        capacities+=("$(capacity_of "$login")")
        note "$login: its cores and memory allow a node count of ${capacities[-1]}"
    done
    per_machine=$("$quorate" bootstrap size "${capacities[@]}" "$@")
    note "nodes per machine: $per_machine; to override this, use --nodes-per-machine"
}

# Runs on a node's host. Prints the ids of the servers that use this configuration file, whoever
# has started them.
# shellcheck disable=SC2016
readonly find_pids='
    for file in $(grep -lsF -- "$1" /proc/[0-9]*/cmdline); do
        process=${file%/cmdline}
        path=$(tr "\0" "\n" 2>/dev/null <"$file" |
            sed -n "/^server\$/,\$ { s/^--config=//p; /^--config\$/ { n; p; }; }")
        case $path in /*) ;; *) path=$process/cwd/$path ;; esac
        [ ! "$path" -ef "$1" ] || printf "%s " "${process#/proc/}"
    done'

# Sets `pid`, if a node's process runs. Fails with 255 if its host cannot be reached, as ssh does.
find_node() {
    local code=0
    [ "${config[$1]}" != - ] || return 1
    pid=$(on "$1" sh -c "$find_pids" find-pids "${config[$1]}" </dev/null) || code=$?
    if [ $code = 255 ]; then
        note "${machine_of[$1]}: host $(host_of "$1") is unavailable"
        return 255
    fi
    pid=${pid% }
    [ -n "$pid" ]
}

# Starts the node's machine in a new session, so that it continues after this script has ended.
# shellcheck disable=SC2016
readonly start='setsid "$2" server --config "$1" >>"${1%.toml}.log" 2>&1 </dev/null &'
start_node() {
    local what=$quorate
    ! is_remote || what=./quorate
    on "$1" sh -c "$start" start "${config[$1]}" "$what"
}

# Stops processes, with SIGKILL after ten seconds. Even then no acknowledged write is lost.
# shellcheck disable=SC2016
readonly end='
    kill -TERM $1 2>/dev/null
    waited=0
    for pid in $1; do
        while grep -qs . "/proc/$pid/cmdline"; do
            [ $waited -lt 100 ] || kill -KILL "$pid" 2>/dev/null
            [ $waited -lt 600 ] || { echo "timed out stopping pid $pid" >&2; exit 1; }
            sleep 0.1
            waited=$((waited + 1))
        done
    done'
stop_process() { note "${machine_of[$1]}: stopping pid $2" && on "$1" sh -c "$end" end "$2"; }
stop_node() { ! find_node "$1" || stop_process "$1" "$pid"; }
