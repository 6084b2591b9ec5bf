# The feeder: a process that starts the attempts of one backlog while no dispatcher is connected. It ends with the last.
#
# An attempt is one run of a job, and its keeper is the process that supervises it. The dispatcher is the controller's
# process that normally starts a queue's jobs. The backlog (backlog.sh) has the attempts that it has handed over to this
# node. In its directory, $backlog, each has an entry named POSITION,KIND,RETRIES,KEY, which moves to started/ when it
# starts. The feeder also uses these files there:
#   feeder     Its PID and start time, and the boot id.
#   login      Two lines: the user of the controller, and the login's environment as shell text.
#   attended   Exists while a dispatcher is connected, and for five seconds afterwards.
#   due_KEY    `BOOT TIME`: an attempt that follows a failure must not start before that time.
#
# Times are centiseconds since boot, and read_clock (common.sh) sets `now`. `boot` is the boot id. load_entry sets the
# variables of start.sh for one attempt: key, need_cpus, need_memory, need_gpus, and slots (the millicores for jobs).
# The functions check_* fail if it must not start now. uid, login, queue and channel come from start.sh too.
#
# From other parts of the runner:
#   common.sh   `read_process PID` (sets process_id and process_start), pause (a quarter second), restore_login (undoes
#               the runner's umask and locale), and $run/live/KEY, the marker that a keeper creates while it runs
#   disk.sh     can_write_data, which fails on a full disk
#   spool.sh    `has_keeper KEY` (it is alive, or starting). inspect_attempt and describe_attempt set attempt_status to
#               a text that begins with the attempt's state. An attempt is `lost` if its keeper has died
#   backlog.sh  select_backlog (sets `backlog`), close_backlog (removes it if it is empty, and fails otherwise),
#               check_workspace_wait
#   listen.sh   has_dispatcher, and runner_shell, the command of the shell that runs this script

# How long a backlog waits for its dispatcher after a boot.
DISPATCHER_GRACE_SECONDS=60
# After an attempt has ended or the dispatcher has left, the feeder makes this many quick rounds.
QUICK_ROUNDS=20

# The last output of list_gpu_uses (gpus.sh), as in ` 0:free 1:used `, and until when it is good for a refusal.
gpu_uses=''
gpu_uses_expiry=0

# Start the feeder for $backlog in the background, unless it is running.
ensure_feeder() {
    if has_feeder; then
        return 0
    fi
    # It must not keep open the controller's connection (descriptor 3, and the output), nor a keeper's FIFO (8).
    (
        restore_login
        # Run this script again. Its task `feed` calls run_feeder. The shell's command may have several words.
        # shellcheck disable=SC2086
        $runner_shell "$0" feed "$queue" &
        read_process $! && record_feeder
    ) </dev/null >/dev/null 2>&1 3<&- 8>&-
}

# Record the process that read_process has just read as the feeder.
record_feeder() {
    printf '%s %s %s\n' "$process_id" "$process_start" "$boot" >"$backlog/feeder"
}

# Succeed if the feeder of $backlog is running, and set process_id to its PID.
has_feeder() {
    local id start feeder_boot
    IFS=' ' read -r id start feeder_boot 2>/dev/null <"$backlog/feeder" || return 1
    # is_alive (common.sh) also sets process_id.
    [ "$feeder_boot" = "$boot" ] && is_alive "$id" "$start"
}

# resume_backlog QUEUE
# Become the feeder after a boot, unless a dispatcher connects first and starts one. The systemd unit below runs this.
resume_backlog() {
    local name="$1" seconds=0
    select_backlog "$name"
    # $run is a new directory for each boot, so nobody may have created it yet.
    create_directories
    # Jobs need to know which sandboxes work after this boot. The probe (serve.sh) tests that.
    is_probe_current || await_probe /bin/sh

    # If `attended` still exists, a dispatcher was connected when this node went down. It may have given the jobs to
    # other nodes since. So give it time to connect and to withdraw them.
    while [ -e "$backlog/attended" ] && ! has_feeder && [ $seconds -lt $DISPATCHER_GRACE_SECONDS ]; do
        seconds=$((seconds + 1))
        sleep 1
    done
    if has_feeder; then
        return 0
    fi

    read_process self
    record_feeder
    run_feeder "$name"
}

# run_feeder QUEUE
# The feeder's main function: look after the backlog in rounds, until it is empty or another feeder has taken over.
run_feeder() {
    local rounds=0 quiet_rounds=0 attended_at=0 has_unit='' is_connected
    prepare_feeder "$1"
    until close_backlog || is_feeder_replaced; do
        if [ $((rounds % 1000)) = 0 ]; then
            # Keep this script fresh, because another version removes those that are a week old.
            touch -c "$0"
        fi
        # The systemd unit (see below) resumes the backlog after a reboot. It needs a login that lingers, which may be
        # enabled at any time (loginctl enable-linger). So try in each round, until it works.
        if [ -z "$has_unit" ] && install_unit; then
            has_unit=1
        fi

        # quiet_rounds counts the rounds since an attempt has ended, or a dispatcher was connected.
        rounds=$((rounds + 1))
        quiet_rounds=$((quiet_rounds + 1))
        # This fails if an attempt has ended.
        review_started || quiet_rounds=0

        read_clock
        is_connected=''
        # Without a dispatcher, try to start attempts in each quick round, and later in every third round.
        if has_dispatcher "$queue"; then
            is_connected=1
            attended_at=$now
            quiet_rounds=0
            [ -e "$backlog/attended" ] || printf '' >"$backlog/attended"
        elif [ $quiet_rounds -lt $QUICK_ROUNDS ] || [ $((quiet_rounds % 3)) = 0 ]; then
            # Five seconds after the dispatcher has left, the backlog no longer counts as attended.
            if [ $((now - attended_at)) -ge 500 ] && [ -e "$backlog/attended" ]; then
                rm -f "$backlog/attended"
            fi
            start_waiting
        fi

        # A quick round takes a quarter of a second. While a dispatcher is connected, there is no hurry.
        if [ $quiet_rounds -lt $QUICK_ROUNDS ] && [ -z "$is_connected" ]; then
            pause
        else
            sleep 1
        fi
    done
    # Remove the directories that were prepared for further attempts (start.sh).
    rm -rf "$run/pool.$channel".*
}

# prepare_feeder QUEUE
# Set `backlog`, and the variables of start.sh about this process, from what the controller has stored.
prepare_feeder() {
    local name="$1" user='' environment=''
    select_backlog "$name"
    { IFS= read -r user && IFS= read -r environment; } <"$backlog/login"
    read_process self
    # The feeder has no channel (a controller's connection), but names itself like one: QUEUE.PID.START.
    # An unknown user is called `-`.
    prepare_starts "$name.$process_id.$process_start" "${user:--}" "$environment"
}

# Succeed if the backlog names another running process as its feeder.
is_feeder_replaced() {
    has_feeder && [ "$process_id" != $$ ]
}

# Remove the entries of started attempts that are over, and queue further attempts for those that are lost.
# Fails if any attempt was over, which means that there may be room for another.
review_started() {
    local path key
    # The arguments are now the list of the entries to remove.
    set --
    for path in "$backlog"/started/*,*; do
        [ -e "$path" ] || continue
        key=${path##*,}
        # Skip an attempt whose keeper is alive. While a keeper starts, its file is empty: describe_attempt judges that.
        if [ -s "$spool/$key/keeper" ] && has_keeper "$key"; then
            continue
        fi
        # This sets attempt_status. If the attempt is lost, it also puts the job's next attempt in the backlog.
        describe_attempt "$key"
        case $attempt_status in
            ended* | lost* | unknown) set -- "$@" "$path" ;;
        esac
    done
    # Restart the process that wakes the keepers (pulse.sh), if it has died.
    revive_pulse

    [ $# != 0 ] || return 0
    rm -f "$@"
    for path in "$@"; do
        drop_checkpoint "${path##*,}"
    done
    return 1
}

# Start all waiting attempts that fit now, in the order of their entries. Stops if a dispatcher connects.
start_waiting() {
    local path kind blocked_kinds=''
    for path in "$backlog"/*,*; do
        # Attempts of one kind have the same needs. So if one does not fit, the others are skipped.
        # The path ends with POSITION,KIND,RETRIES,KEY. Remove the last two fields, and take the last that remains.
        kind=${path%,*,*}
        kind=${kind##*,}
        case $blocked_kinds in
            *" $kind "*) continue ;;
        esac
        [ -e "$path" ] || continue
        if has_dispatcher "$queue"; then
            break
        fi
        is_due "${path##*,}" || continue
        check_workspace_wait "${path##*,}" || continue

        if ! load_entry "$path"; then
            # A power cut has damaged it. The next dispatcher sends it again.
            rm -f "$path"
        elif [ -e "$spool/$key/keeper" ]; then
            # A start has begun, but has not moved the entry. inspect_attempt cleans up if its keeper has died.
            inspect_attempt "$key"
            # Without a keeper, that start was interrupted. In started/, review_started will deal with the entry.
            has_keeper "$key" || mv "$path" "$backlog/started"
        elif check_request && check_backlog_room && ! is_shutting_down && can_write_data && create_directory; then
            # The owner allows it, it fits, and it has a directory. start_keeper runs this `mv` before it starts the
            # keeper, and starts none if the entry has been withdrawn meanwhile.
            # On a full disk, each attempt in turn would be refused, and then wait for a dispatcher.
            start_keeper mv "$path" "$backlog/started" && await_reservation
        else
            blocked_kinds="$blocked_kinds $kind "
        fi
    done
}

# is_due KEY
# Succeed unless the attempt must still wait after the failure of the previous one. A reboot ends that wait.
is_due() {
    local key="$1" due_boot due_at
    # Without this file, it need not wait.
    IFS=' ' read -r due_boot due_at <"$backlog/due_$key" || return 0
    [ "$due_boot" != "$boot" ] || [ "$now" -ge "$due_at" ]
}

# Wait until the new keeper has reserved its resources, or has ended, so that the next attempt sees the reservation.
await_reservation() {
    # The keeper creates this marker once it has reserved them.
    until [ -e "$run/live/$key" ]; do
        inspect_attempt "$key"
        case $attempt_status in
            running*) sleep 0.02 || sleep 1 ;;
            *) return 0 ;;
        esac
    done
}

# Succeed if the attempt fits on the node now. While a dispatcher is connected, it makes these tests itself.
check_backlog_room() {
    local running=0 marker unused_cpus available_kilobytes
    # This hides the attempt's own shares_gpu (start.sh) from check_room below, which then demands whole GPUs.
    # Only a dispatcher can account for the parts of a GPU.
    local shares_gpu=''
    for marker in "$run"/live/*; do
        has_keeper "${marker##*/}" || continue
        running=$((running + 1))
        # Each running attempt should have a claim, which is its reservation (claims.sh). But logind removes claims at
        # logout, and each keeper takes a few seconds to renew its own. Until then, we cannot know what is free.
        # The claim is a file whose name begins with `UID,KEY,`. Without one, $1 is the pattern itself.
        set -- "$claims/$uid,${marker##*/},"*
        [ -e "$1" ] || return 1
    done

    # However little they reserve, at most 16 attempts run at once, or eight per core (1000 millicores) if that is more.
    [ $running -lt 16 ] || [ $((running * 1000 / 8)) -lt "$slots" ] || return 1
    # It must fit beside the claims of all living jobs. This also sets reserved_cpus to their millicores.
    check_room living || return

    # Unless the inventory says how many CPUs jobs may use, the present load counts too.
    if [ -z "$has_fixed_slots" ]; then
        # Leave to other programs what they use. read_activity sets other_load to that, in thousandths of all CPUs.
        # Tolerate an excess of half a core (500 millicores), plus 5 % of all.
        read_activity
        unused_cpus=$((slots - slots * other_load / 1000))
        [ $((reserved_cpus + need_cpus)) -le $((unused_cpus + 500 + slots / 20)) ] || return 1
    fi
    if [ "$need_memory" != 0 ]; then
        available_kilobytes=$(awk '$1 == "MemAvailable:" { print $2 }' /proc/meminfo)
        [ "$need_memory" -le $((available_kilobytes * 1024)) ] || return 1
    fi
    if [ "$need_gpus" ]; then
        are_gpus_free
    fi
}

# Succeed if no program uses the GPUs that the attempt needs.
# nvidia-smi is expensive, so a refusal holds for ten seconds.
# A success always comes from a new reading. Updates gpu_uses and gpu_uses_expiry.
are_gpus_free() {
    if [ "$now" -lt "$gpu_uses_expiry" ] && ! lists_free_gpus; then
        return 1
    fi
    # Turn the lines `NUMBER USE` into words NUMBER:USE.
    gpu_uses=" $(list_gpu_uses | tr '\n ' ' :')"
    read_clock
    gpu_uses_expiry=$((now + 1000))
    lists_free_gpus
}

# Succeed if gpu_uses lists all GPUs that the attempt needs as free.
lists_free_gpus() {
    local gpu
    for gpu in $need_gpus; do
        case $gpu_uses in
            *" $gpu:free "*) ;;
            *) return 1 ;;
        esac
    done
}

# --- the systemd unit that resumes a backlog at boot

# Succeed if this login can install a unit that systemd starts at boot.
can_have_unit() {
    local directory
    # The runner's directory, $home, must not be in /tmp, which does not outlive a boot. The unit's text will contain
    # $home and the host name, so neither may have a character that would need quoting there.
    case $home$host in
        /tmp/* | *[!A-Za-z0-9/._@+-]*) return 1 ;;
    esac
    [ -d /run/systemd/system ] || return 1

    if [ "$uid" = 0 ]; then
        directory=/etc/systemd/system
    elif [ -e "/var/lib/systemd/linger/$login" ]; then
        directory=$HOME/.config/systemd/user/default.target.wants
    else
        # The units of a login that does not linger start only when it logs in.
        return 1
    fi

    # We must be able to write to that directory, or else to the nearest parent that exists.
    while [ ! -e "$directory" ] && [ "$directory" != "$HOME" ]; do
        directory=${directory%/*}
    done
    [ -d "$directory" ] && [ -w "$directory" ]
}

# Print the path of the link that enables this queue's unit. The unit has the same name, one directory above.
print_unit_link() {
    local target="$HOME/.config/systemd/user/default.target"
    if [ "$uid" = 0 ]; then
        target=/etc/systemd/system/multi-user.target
    fi
    printf %s "$target.wants/gridtui-backlog-$queue-$host.service"
}

# Print the content of this queue's unit, which runs resume_backlog.
print_unit() {
    # $home is XDG_STATE_HOME/gridtui/jobs, so remove its last two parts.
    local state_home="${home%/*/*}" user=''
    if [ "$uid" = 0 ]; then
        # A unit of the system gets HOME and SHELL only if it names its user.
        user='User=root'
    fi
    # With these values of KillMode and OOMPolicy, systemd does not kill the jobs when the feeder ends, or when one of
    # them runs out of memory. The `-` in ExecStart makes systemd ignore a failure.
    printf '%s\n' \
        '[Unit]' \
        'Description=gridtui jobs that were handed over' \
        "ConditionHost=$host" \
        'After=network-online.target remote-fs.target systemd-user-sessions.service docker.service' \
        '[Service]' \
        "Environment=XDG_STATE_HOME=$state_home" \
        "ExecStart=-/bin/sh $0 resume $queue" \
        KillMode=process \
        OOMPolicy=continue \
        IgnoreSIGPIPE=no \
        StandardOutput=null \
        Nice=1 \
        "$user"
}

# Write and enable this queue's unit, or fail. systemd reads it only at the next boot.
# This does what `systemctl enable` does: the unit is DIRECTORY/NAME, and its link is DIRECTORY/TARGET.wants/NAME.
install_unit() {
    local link directory name
    can_have_unit || return
    link=$(print_unit_link)
    directory=${link%/*}
    name=${link##*/}
    (
        umask 022
        mkdir -p "$directory" || exit
        print_unit >"${directory%/*}/$name" || exit
        ln -sf "../$name" "$link"
    )
}

# Remove this queue's unit and its link, and the directories in the home that are empty afterwards.
remove_unit() {
    local link directory name
    link=$(print_unit_link)
    [ -L "$link" ] || return 0
    directory=${link%/*}
    name=${link##*/}
    rm -f "$link" "${directory%/*}/$name"
    if [ "$uid" != 0 ]; then
        (cd "$HOME" && rmdir -p .config/systemd/user/default.target.wants)
    fi
}
