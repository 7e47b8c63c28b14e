# shellcheck shell=bash disable=SC2034,SC2154
# The TOML and JSON that scripts/bootstrap-cluster reads itself. --restart, --status and --stop need
# these facts, and must work with the binary of 0.3.0, which has no query for them. Ask
# `quorate bootstrap` for anything else.

# paths_in CONFIG KEYS: prints the values of these keys, which are separated by "|".
paths_in() { sed -n -E "s/^\s*($2)\s*=\s*(\"([^\"]*)\"|'([^']*)').*/\3\4/p" "$dir/$1"; }

read_cluster_id() { sed -n 's/.*"cluster": *"\([0-9a-f]*\)".*/\1/p' "$dir/layout.json"; }

# Whether a layout change is removing all nodes of this node's machine, or has removed them since
# the last `refresh`. The pattern relies on the field order of `NodeProgress`.
is_departing() {
    local progress names
    names=$(colocated "$1" | paste -sd '|')
    progress=$("$quorate" cluster progress "${client[@]}" -o json 2>/dev/null) || return 1
    [[ ! $progress =~ \"name\":\"($names)\",\"machine\":\"[^\"]*\",\"role\":\"(normal|joining)\" ]]
}

# removed_machine_of NODE: prints the name of the removed machine that had this node, if any.
removed_machine_of() {
    local files
    files=$(grep -lsF "[nodes.$1]" "$dir"/*.toml.removed) || return 0
    basename "${files%%$'\n'*}" .toml.removed
}
