# shellcheck disable=SC2034,SC2154 # appended to owner.sh
# Write the owner's state as a ClassAd, which the startd reads.

refuse() { closed=$1; }

read_clock() {
    read -r now _ </proc/uptime
    now=$((${now%.*} * 100))
}

# The text of a user's file is not shown: it could be a link to a secret.
opted_out() { # attribute, jobs or idle-jobs
    closed=''
    check_opt_out "$2"
    [ -n "$closed" ] || [ ! -e "$home/.config/gridtui/no-$2" ] || closed="its owner allows no $2"
    [ -z "$closed" ] || closed=$(printf %.200s "$closed" | tr -c '[:alnum:] ()/:.,!?-' ' ')
    echo "$1 = \"$closed\""
}

publish() { # the job login
    run=/run/gridtui-condor HOME='' home=''
    while :; do
        [ -n "$home" ] || home=$(getent passwd -- "$1" | cut -d: -f6)
        read_activity
        {
            printf 'Gridtui%s = %s\n' Sampled "$(date +%s)" OwnerIdle "$idle_seconds" OwnerLoad "$other_load" OnBattery "$on_battery"
            opted_out GridtuiClosed jobs
            opted_out GridtuiIdleClosed idle-jobs
        } >$run/new && mv $run/new $run/ad
        sleep 5
    done
}
