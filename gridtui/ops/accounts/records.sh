# The first part of the script of `gridtui users`: what the other parts share. main.sh is the last part.
#
# A "record" is a line `KIND:FIELD:FIELD...`. As in /etc/passwd, a name may have any character but the colon. Each step
# of the script reads the records of the earlier steps, and prints further ones. A step handles all accounts at once,
# because a few processes for each account would cost a node with 500 accounts many seconds.
#
# A "service" is a source of accounts in /etc/nsswitch.conf, such as `files`. A "directory" is a service that asks
# another machine, such as `sss` or `ldap`.
# shellcheck disable=SC2016,SC2034,SC3043
export LC_ALL=C
export TZ=UTC0
export PATH="$PATH:/usr/sbin:/sbin"
exec 2>/dev/null

NEWLINE='
'
TIMED_OUT=124 # the exit status of `timeout`
BATCH_SIZE=200
MAX_INCLUDE_DEPTH=8

# `rest(N)` is the text of a record after its first N fields. It may have colons.
AWK_FUNCTIONS='
    function rest(count,    text) {
        text = $0
        while (count-- > 0) text = substr(text, index(text, ":") + 1)
        return text
    }'

records=$NEWLINE

# collect COMMAND...
# Run a step, and keep the records that it prints.
collect() {
    records="$records$("$@")$NEWLINE"
}

# read_records PROGRAM [VARIABLE=VALUE...]
# Run an awk program on the records so far. In it, `print` joins fields with colons.
read_records() {
    local program="$1"
    shift
    printf '%s' "$records" | awk -F : -v OFS=: "$AWK_FUNCTIONS$program" "$@" -
}

# has_record TEXT
# Succeed if a record begins with TEXT.
has_record() {
    case $records in
        *"$NEWLINE$1"*) return 0 ;;
    esac
    return 1
}

# run_in_batches FUNCTION
# Call FUNCTION with the lines of the input as its arguments, many at a time. Stop when it fails.
run_in_batches() {
    local handler="$1" line
    set --
    while IFS= read -r line; do
        set -- "$@" "$line"
        if [ $# -ge $BATCH_SIZE ]; then
            "$handler" "$@" || return
            set --
        fi
    done
    [ $# = 0 ] || "$handler" "$@"
}
