# Tests whether the playbooks have had their effect on a node. scripts.py appends one call of run_check for each test,
# and reads the output. It runs as root for some tests, and as the user for jobs for the others.
LC_ALL=C
PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"
export LC_ALL PATH

# run_check NAME SHELL_CODE
# Prints `ok=NAME` if the code succeeds. Otherwise it prints `no=NAME REASON`, with the last line of the code's output.
run_check() {
    local name="$1"
    local code="$2"
    local output reason
    if output=$( (eval "$code") 2>&1 </dev/null); then
        echo "ok=$name"
    else
        reason=$(printf %s "$output" | tail -n 1 | cut -c1-200)
        printf 'no=%s %s\n' "$name" "$reason"
    fi
}
