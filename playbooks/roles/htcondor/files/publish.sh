# shellcheck disable=SC2034,SC2154 # appended to owner.sh
# Tells HTCondor whether the node's owner needs the node. It writes a "ClassAd", a file with lines `NAME = VALUE`, which
# HTCondor's daemon startd reads. The service gridtui-condor-owner runs `publish`.
#
# templates/owner.j2 puts owner.sh in front of this text. That calls `refuse` and `read_clock`, and defines:
#   check_opt_out KIND   calls `refuse` if a file `no-KIND` forbids this kind of jobs
#   read_activity        sets idle_seconds (since a user was active), other_load (of other programs than jobs, in
#                        thousandths per core) and on_battery (0 or 1); it keeps its state in the directory $run

# Sets `closed` to the reason why jobs may not run.
refuse() {
    closed=$1
}

# Sets `now` to the time since boot, in centiseconds. It counts only whole seconds.
read_clock() {
    local uptime
    read -r uptime _ </proc/uptime
    # The uptime is like 1234.56. Cut off the fraction.
    now=$((${uptime%.*} * 100))
}

# print_opt_out ATTRIBUTE KIND
# Prints `ATTRIBUTE = "REASON"` for the ClassAd: why the owner forbids this KIND of jobs, `jobs` or `idle-jobs`.
# The reason is empty if they may run. $home is the home directory of the login that runs gridtui's jobs.
print_opt_out() {
    local attribute="$1"
    local kind="$2"
    closed=''
    # If /etc/gridtui/no-KIND exists, this sets `closed`. It skips the user's file, because `publish` has emptied HOME.
    check_opt_out "$kind"
    # The user's file could be a link to a secret. So only test that it exists, and do not show its text.
    if [ -z "$closed" ] && [ -e "$home/.config/gridtui/no-$kind" ]; then
        closed="its owner allows no $kind"
    fi
    if [ -n "$closed" ]; then
        # At most 200 characters, and only such that are harmless between quotes.
        closed=$(printf %.200s "$closed" | tr -c '[:alnum:] ()/:.,!?-' ' ')
    fi
    echo "$attribute = \"$closed\""
}

# Prints the whole ClassAd, with the results of the last read_activity.
print_class_ad() {
    # printf repeats its format for each pair, which gives lines such as `GridtuiOwnerIdle = 300`.
    printf 'Gridtui%s = %s\n' \
        Sampled "$(date +%s)" \
        OwnerIdle "$idle_seconds" \
        OwnerLoad "$other_load" \
        OnBattery "$on_battery"
    print_opt_out GridtuiClosed jobs
    print_opt_out GridtuiIdleClosed idle-jobs
}

# publish JOB_LOGIN
# Replaces the ClassAd, the file $run/ad, every five seconds, for ever. JOB_LOGIN is the login that runs gridtui's jobs.
# Sets $run for read_activity, and $home for print_opt_out.
publish() {
    local job_login="$1"
    run=/run/gridtui-condor
    HOME='' # so that check_opt_out reads no user's file
    home=''
    while :; do
        # The account may not be known yet at boot.
        if [ -z "$home" ]; then
            # The sixth field is the home directory.
            home=$(getent passwd -- "$job_login" | cut -d: -f6)
        fi
        read_activity
        print_class_ad >$run/new && mv $run/new $run/ad
        sleep 5
    done
}
