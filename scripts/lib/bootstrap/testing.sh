# shellcheck shell=bash disable=SC2154
# Shared by scripts/checks/bootstrap and scripts/checks/bootstrap-ssh.

# expect PATTERN COMMAND...: the output, followed by "exit CODE", must match the regular expression.
expect() {
    local output
    output=$("${@:2}" 2>&1 && echo "exit 0" || echo "exit $?")
    printf '%s\n' "$output"
    [[ $output =~ $1 ]] || die "'${*:2}' did not print '$1'."
}

# Waits up to two minutes for a command to succeed.
eventually() {
    local until=$((SECONDS + ${WAIT_SECONDS:-120}))
    until "$@"; do
        [ $SECONDS -lt $until ] || die "timed out waiting for: $*"
        sleep 0.2
    done
}

# write_wrapper FILE PROGRAM: writes a wrapper that can kill its caller's process group after a
# step. It does so once for each distinct command line that matches INTERRUPT_AFTER. A command
# line that matches FAIL_STEPS fails without being run, and prints FAIL_OUTPUT.
write_wrapper() {
    printf '#!/bin/bash\nprogram=%q\n' "$2" >"$1"
    cat >>"$1" <<'END'
[[ -z $FAIL_STEPS || ! $* =~ $FAIL_STEPS ]] || { printf %s "$FAIL_OUTPUT"; exit 1; }
[[ -n $INTERRUPT_AFTER && $1 != server && $* =~ $INTERRUPT_AFTER ]] || exec "$program" "$@"
# Ignore process ids, which differ in each run.
step=$INTERRUPTED_STEPS/$(sed "s/'end' '[0-9 ]*'//" <<<"$*" | cksum)
[ ! -e "$step" ] || INTERRUPT_AFTER= exec "$program" "$@"
touch "$step"
INTERRUPT_AFTER= "$program" "$@"
kill -KILL 0
END
    chmod +x "$1"
}

# interrupted PATTERN ARGUMENT…: runs bootstrap-cluster, kills it after each step that matches, and
# repeats it until it finishes. The caller's `bootstrap` must start a new process group.
interrupted() {
    local steps code count=0
    steps=$(mktemp -d "$work/steps.XXXXXX")
    while true; do
        code=0
        INTERRUPT_AFTER=$1 INTERRUPTED_STEPS=$steps bootstrap "${@:2}" || code=$?
        [ $code = 137 ] || break
        count=$((count + 1))
    done
    [ $code = 0 ] || die "'${*:2}' failed after $count interruptions."
    [ $count != 0 ] || die "'${*:2}' has no step that matches '$1'."
    say "'${*:2}' finished after $count interruptions, at $SECONDS s"
}

# make_certificate NAME: writes a self-signed HTTPS certificate to NAME.pem and NAME.key.
make_certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
        -keyout "$1.key" -out "$1.pem" 2>/dev/null
}

# Makes these node configurations serve HTTPS on all interfaces.
enable_https() {
    sed -i 's/^http_listen = ".*:/http_listen = "0.0.0.0:/' "$@"
    printf '%s\n' 'http_certificate = "https.pem"' 'http_key = "https.key"' | tee -a "$@" >/dev/null
}
