# shellcheck shell=bash disable=SC2034,SC2154
# Deploys a node's binary, configuration and keys, for scripts/bootstrap-cluster. The files are
# copied to .staged in REMOTE_DIR, or in DIR for a local cluster, and validated there. Only then are
# they renamed into place, because a running node reloads some of them.

readonly bundle=$records/bundle

# Whether DIR provides this file. Absolute paths and paths outside DIR are left to the host.
is_deployable() { [[ $1 != /* && /$1 != */../* && -f $dir/$1 ]]; }

# bundle_file PATH [SOURCE]: adds a file to the bundle, and appends it to `bundled`.
bundle_file() {
    local source=$dir/${2:-$1} ca_key
    if ! is_deployable "${2:-$1}" || contains "$1" "${bundled[@]}"; then return 0; fi
    is_remote || ! cmp -s "$source" "$dir/$1" || return 0
    ca_key=$(sed -n '/BEGIN.*PRIVATE KEY/ { n; p; q; }' "$dir/ca/ca.key" 2>/dev/null) || true
    [ -z "$ca_key" ] || ! grep -qFf <(echo "$ca_key") "$source" ||
        die "$source contains the CA key, which is never copied to a host." "Use another key."
    mkdir -p "$(dirname "$bundle/$1")"
    cp -p "$source" "$bundle/$1"
    bundled+=("$1")
}

# Prints when the certificate on standard input became valid, in seconds since the epoch.
issue_time() {
    local line
    line=$(openssl x509 -noout -startdate) && date -d "${line#*=}" +%s
}

# bundle_certificate NODE CERTIFICATE KEY: adds both, unless the host's certificate may be newer.
bundle_certificate() {
    local installed local_time host_time
    is_deployable "$2" || return 0
    # shellcheck disable=SC2016
    installed=$(on "$1" sh -c '[ ! -e "$1" ] || [ ! -e "$2" ] || cat "$1"' read "$2" "$3")
    [ "$installed" != "$(cat "$dir/$2")" ] || return 0
    if [ -n "$installed" ]; then
        has openssl || die "openssl is required to compare certificates." "Install it."
        local_time=$(issue_time <"$dir/$2") || die "invalid certificate: $dir/$2"
        host_time=$(issue_time <<<"$installed") || host_time=0
        if [ "$local_time" -le "$host_time" ]; then
            note "${machine_of[$1]}: keeping the host's $2, because the local one is not newer"
            return 0
        fi
    fi
    # The key goes first: if only it is installed, the next attempt still replaces both.
    bundle_file "$3"
    bundle_file "$2"
}

# bundle_certificates NODE CERTIFICATE_SETTING KEY_SETTING
bundle_certificates() {
    local certificates keys index
    mapfile -t certificates < <(paths_in "${config[$1]}" "$2")
    mapfile -t keys < <(paths_in "${config[$1]}" "$3")
    for index in "${!certificates[@]}"; do
        bundle_certificate "$1" "${certificates[index]}" "${keys[index]:-}"
    done
}

# Collects the files that the node's configuration refers to.
make_bundle() {
    local file=${config[$1]} path paths text
    rm -rf "$bundle"
    mkdir -m 700 "$bundle"
    bundled=()
    # The copies of ca.pem in the node directories of DIR are stale after a CA rotation.
    mapfile -t paths < <(paths_in "$file" ca)
    for path in "${paths[@]}"; do
        ! is_deployable "$path" || bundle_file "$path" ca/ca.pem
    done
    mapfile -t paths < <(paths_in "$file" 'layout|node|secret|backup_key')
    for path in "${paths[@]}" backup.key; do bundle_file "$path"; done
    bundle_certificates "$1" certificate key
    bundle_certificates "$1" http_certificate http_key

    # A copy of the configuration that refers to the staged files, and otherwise to the host's. In
    # DIR, a file with the suffix .toml would count as a machine.
    text=$(cat "$dir/$file")
    for path in "${bundled[@]}"; do
        text=${text//"\"$path\""/"\".staged/$path\""}
        text=${text//"'$path'"/"'.staged/$path'"}
    done
    printf '%s\n' "$text" >"$bundle/.staged.conf"
    bundle_file "$file"
}

readonly unpack='
    umask 077
    rm -rf .staged && mkdir .staged && tar -C .staged -xof - && mv .staged/.staged.conf .'

# Renames the files, because a running node may be reading or executing them.
# shellcheck disable=SC2016
readonly install='
    umask 077
    for file; do
        mkdir -p "$(dirname "$file")" && mv -f ".staged/$file" "$file" || exit 1
    done
    rm -rf .staged .staged.conf'

# Validates the files of the node's machine on its host, and installs them. Does not touch its
# process or data.
deploy_node() {
    local login bundled installed report node program=$quorate machine=${machine_of[$1]}
    if is_remote; then
        login=$(login_of "$(host_of "$1")")
        note "$machine: copying to $login"
        reach "$login"
    fi
    make_bundle "$1"
    tar -C "$bundle" -cf - . | on "$1" sh -c "$unpack"
    rm -r "$bundle"
    if is_remote; then
        program=./quorate
        installed=$(on "$1" sh -c '[ ! -e quorate ] || cksum <quorate')
        if [ "$installed" != "$(cksum <"$quorate")" ]; then
            on "$1" sh -c 'cat >.staged/quorate && chmod 755 .staged/quorate' <"$quorate"
            bundled+=(quorate)
            program=.staged/quorate
        fi
    fi
    report=$(on "$1" "$program" server --config .staged.conf --check-config) ||
        die "invalid configuration or binary for $machine; see the error above." \
            "$machine was not changed. Correct $machine.toml or QUORATE_BINARY, and try again."
    for node in $(colocated "$1" removed); do
        [[ $report != *" $node (id "* ]] ||
            die "removed node $node is still in ${config[$1]}." "Delete its table."
    done
    on "$1" sh -c "$install" install "${bundled[@]}"
}

# Whether the certificate on standard input is invalid this many seconds from now.
expires_within() { [[ $(openssl x509 -noout -checkend "$1" 2>/dev/null) = *'will expire'* ]]; }

renewal_hint() {
    local paths
    paths="--config $(printf %q "$dir/client.toml") --offline $(printf %q "$dir")/$1"
    echo "Run 'quorate certificates renew $paths', and repeat the command."
}

# Installs the renewed certificates of running members that have the warning `certificate_expired`,
# which begins ten minutes early. They reload them without a restart, so this need not wait until it
# is safe to stop a node. It reads the files, because `quorate status` cannot connect if all nodes
# have expired together.
replace_expired_certificates() {
    local node pid path paths installed is_renewed renewed=()
    has openssl || return 0
    for node in "${member_leads[@]}"; do
        [ "${config[$node]}" != - ] || continue
        mapfile -t paths < <(paths_in "${config[$node]}" certificate)
        is_renewed=
        for path in "${paths[@]}"; do
            is_deployable "$path" || continue
            # Try an unreachable host only once.
            installed=$(on "$node" cat "$path" 2>/dev/null) || { [ $? != 255 ] || break; continue; }
            expires_within 600 <<<"$installed" && find_node "$node" || continue
            if ! expires_within 0 <"$dir/$path" &&
                [ "$(issue_time <"$dir/$path")" -gt "$(issue_time <<<"$installed")" ]; then
                is_renewed=1
            elif expires_within 0 <<<"$installed"; then
                die "the certificate of $(dirname "$path") has expired." \
                    "$(renewal_hint "$(dirname "$path")")"
            fi
        done
        [ -n "$is_renewed" ] || continue
        deploy_node "$node"
        renewed+=("${machine_of[$node]}")
    done
    [ ${#renewed[@]} != 0 ] || return 0
    wait_for $ready_timeout_s "the renewed certificates are loaded" '' \
        probe_responses "${renewed[@]}"
}
