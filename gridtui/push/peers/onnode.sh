# The node's side of a broadcast: receive the parts of an archive, verify them, forward them, unpack them, and install
# the files. member.py runs this on every node. The function `main` at the end shows the order of the steps.
#
# Arguments: the destination, shell text that installs the files, the archive's format (gzip or tar), the lifetime in
# seconds, and the names to check for at the destination. member.py also sets $preamble_filter before this text: a
# script that removes what a login shell prints before a command starts.
#
# The controller is the machine that runs gridtui. It sends one command per line (see `serve_controller` and
# `process_events`), and this script prints one message per line. At the end of its input, as when the controller dies,
# the script exits and removes everything that it has created.
#
# Terms:
#   part        a numbered piece of the archive. The numbers begin with 0.
#   feeder      the machine that sends parts to a node: the controller, or another node
#   receiver    a node that this node feeds. The controller gives each node a number.
#   grant       a line in authorized_keys that lets one feeder log in for one minute, only to deliver parts
#   mark        the last word of a grant's line, `gridtui-peers:RUN.NUMBER`, by which the line is found again
#
# $stage is the staging directory. It is on the file system of the destination, and contains:
#   in/         parts that have arrived, and are not verified yet
#   have/       verified parts, until all nodes have them
#   order/      links to the verified parts, until they are unpacked
#   out/        the unpacked files
#
# $tmp is a private directory for everything else, above all for these named pipes:
#   events      commands for `process_events`. File descriptor 3 keeps it open.
#   order       the numbers of the parts for `unpack_parts`. File descriptor 4 keeps it open.
#   child.N     notices for `send_parts`, which serves the receiver N and reads them from file descriptor 8
# To write to a pipe, the script uses `1<>PIPE`. Unlike `>PIPE`, that does not wait if nobody is reading.
#
# `clean_up` may run in the middle of any function, so no local variable may have the name of a global one.
# Comment lines and indentation are removed before the script is sent, also inside quotes and here-documents.

# --- Messages

# report WORD...: send one message to the controller.
report() {
    printf '%s\n' "$*"
}

# exit_as_unfit REASON: tell the controller that this node cannot take part, and end the script.
exit_as_unfit() {
    report "unfit $1"
    exit 0
}

# print_tail FILE LINES BYTES: print the last LINES lines of a file as one line, and cut it after BYTES bytes.
print_tail() {
    local file="$1" lines="$2" bytes="$3"
    tail -n "$lines" "$file" | tr '\n' ' ' | head -c "$bytes"
}

# has_program NAME: return whether the program is installed.
has_program() {
    command -v "$1" >/dev/null 2>&1
}

# --- Grants in $authorized_keys
# A line is added with one write(2), and removed by renaming a new file over the old one. sshd never sees half a file.

# Lock ~/.ssh against other broadcasts, through file descriptor 9. Fails without flock, or after waiting for 10 seconds.
# The callers then go on without the lock.
lock_keys() {
    has_program flock || return 1
    exec 9<"$HOME/.ssh" || return 1
    flock -w 10 9
}

# Release the lock of `lock_keys`.
unlock_keys() {
    exec 9<&-
}

# ends_with_newline FILE: return whether the file's last byte is a newline, which is 0a in hexadecimal.
ends_with_newline() {
    local file="$1"
    [ "$(tail -c 1 "$file" | od -An -tx1 | tr -d ' ')" = 0a ]
}

# add_key LINE MARK: append the line and its mark to $authorized_keys, and return whether that has worked.
# Sets $made_ssh_directory and $made_keys_file if it creates them, so that `remove_key` can remove them again.
add_key() {
    local line="$1" mark="$2" status
    if [ ! -d "$HOME/.ssh" ] && mkdir -m 700 "$HOME/.ssh" 2>/dev/null; then
        made_ssh_directory=1
    fi

    lock_keys
    if [ ! -e "$authorized_keys" ]; then
        made_keys_file=1
    fi
    if [ -s "$authorized_keys" ] && ! ends_with_newline "$authorized_keys"; then
        # A plus after the mark records that the newline before the line is ours too.
        printf '\n%s %s+\n' "$line" "$mark" >>"$authorized_keys"
    else
        printf '%s %s\n' "$line" "$mark" >>"$authorized_keys"
    fi
    status=$?
    unlock_keys
    return "$status"
}

# has_key MARK_PATTERN: return whether $authorized_keys has a line whose mark matches this basic regular expression.
has_key() {
    local mark_pattern="$1"
    # The mark ends the line. `+*` allows the plus that `add_key` may have put after it: here, a plus is a plain
    # character.
    grep -aq -e " $mark_pattern+*\$" "$authorized_keys"
}

# remove_key MARK_PATTERN: remove the lines whose marks match this basic regular expression from $authorized_keys.
# Also removes the file and ~/.ssh, if `add_key` has created them and they are empty. Fails if such a line remains.
remove_key() {
    local mark_pattern="$1" attempts=0 real_file new_file
    [ -e "$authorized_keys" ] || return 0

    lock_keys
    # An attempt fails if another program changes the file at the same time.
    while [ "$attempts" -lt 20 ] && has_key "$mark_pattern"; do
        attempts=$((attempts + 1))
        # If authorized_keys is a link, it stays one. The new file must be in the directory of the real file.
        real_file=$(readlink -f "$authorized_keys") || break
        new_file=$(mktemp "${real_file%/*}/.gridtui-keys-XXXXXXXX") || break
        rewrite_keys "$mark_pattern" "$real_file" "$new_file"
        rm -f "$new_file" "$new_file.was" "$new_file.end"
    done
    if [ -n "$made_keys_file" ] && [ ! -s "$authorized_keys" ]; then
        rm -f "$authorized_keys"
    fi
    unlock_keys

    if [ -n "$made_ssh_directory" ]; then
        rmdir "$HOME/.ssh" 2>/dev/null
    fi
    [ -e "$authorized_keys" ] || return 0
    ! has_key "$mark_pattern"
}

# rewrite_keys MARK_PATTERN FILE NEW_FILE: replace FILE by a copy without the lines whose marks match the pattern.
# Fails, and leaves FILE as it is, if a step fails or FILE has changed meanwhile.
# The copy is built in NEW_FILE. The caller removes that, NEW_FILE.was and NEW_FILE.end afterwards.
rewrite_keys() {
    local mark_pattern="$1" file="$2" new_file="$3"
    local snapshot="$new_file.was" size
    cp -p "$file" "$snapshot" || return 1

    # The new file needs the mode and the SELinux label of the old one.
    cp -p "$file" "$new_file" || return 1
    if has_program chcon; then
        chcon --reference="$file" "$new_file" 2>/dev/null
    fi
    # In these patterns, a plus is a plain character: the one that `add_key` may have put after the mark.
    sed -e "/ $mark_pattern+*\$/d" <"$snapshot" >"$new_file" || return 1

    # If the last line was ours and its mark has a plus, `add_key` has also added the newline before it. Remove that.
    if tail -n 1 "$snapshot" | grep -aq -e " $mark_pattern+\$"; then
        size=$(wc -c <"$new_file") || return 1
        head -c "$((size - 1))" "$new_file" >"$new_file.end" || return 1
        cat "$new_file.end" >"$new_file" || return 1
    fi

    cmp -s "$file" "$snapshot" || return 1
    mv -f "$new_file" "$file"
}

# grant_access NUMBER ADDRESS KEY COMMAND...: let the feeder at ADDRESS log in with the ed25519 KEY for one minute.
# Its login can only run COMMAND, which is rsync's server for receiving parts. NUMBER identifies the grant.
# Reports "allowed NUMBER" or "notallowed NUMBER". Uses $tmp and $run_mark.
grant_access() {
    local number="$1" address="$2" key="$3"
    local script="$tmp/take.$number" now expiry options
    shift 3

    # sshd runs this script for each delivery. It notes the PID of that sshd in `doors`, for `end_feeder_sessions`.
    # Then it runs COMMAND ($*), and tells `process_events` that parts have arrived.
    cat >"$script" <<END
cd $tmp || exit 1
echo \$PPID >>doors
$*
status=\$?
echo wake 1<>events
exit \$status
END

    now=$(date +%s)
    if ! expiry=$(date -d "@$((now + 60))" +%Y%m%d%H%M%S); then
        report "notallowed $number"
        return
    fi
    options="restrict,command=\"exec /bin/sh $script\",from=\"$address\",expiry-time=\"$expiry\""
    if add_key "$options ssh-ed25519 $key" "$run_mark.$number"; then
        report "allowed $number"
    else
        report "notallowed $number"
    fi
}

# --- What earlier runs have left behind

# Remove the expired grants of earlier runs from $authorized_keys.
sweep_keys() {
    local now line expiry mark
    [ -e "$authorized_keys" ] || return 0
    grep -aq ' gridtui-peers:' "$authorized_keys" || return 0

    now=$(date +%Y%m%d%H%M%S)
    # The line of a grant is `restrict,command="...",from="...",expiry-time="..." ssh-ed25519 KEY MARK`.
    # In the pattern, `+*` allows a plain plus after the mark.
    grep -a '^restrict,command=.* gridtui-peers:[A-Za-z0-9.]*+*$' "$authorized_keys" | while IFS= read -r line; do
        # Take the text between the quotes of expiry-time="20200101000000".
        expiry=${line#*expiry-time=\"}
        expiry=${expiry%%\"*}
        # Take the last word, without the plus that `add_key` may have added.
        mark=${line##* }
        mark=${mark%+}

        if is_number "$expiry" && [ "$expiry" -lt "$now" ]; then
            remove_key "$mark"
        fi
    done
}

# is_number TEXT: return whether the text consists of one or more digits.
is_number() {
    case $1 in
        '' | *[!0-9]*) return 1 ;;
        *) return 0 ;;
    esac
}

# remove_stage DIRECTORY: remove a staging directory, even if it contains read-only directories. Prints no errors.
remove_stage() {
    local directory="$1"
    # Change only directories. The files are hard links to the installed ones, which must keep their modes.
    find "$directory" -type d ! -perm -700 -exec chmod u+rwx {} \;
    rm -rf "$directory"
} 2>/dev/null

# Remove the directories that killed runs have left in $stage_parent and /tmp, if they are ours and two days old.
sweep_directories() {
    local prefix directory stale
    for prefix in "${stage_parent:-/}/.gridtui-peers-" /tmp/gridtui-peers-; do
        # Only names with exactly the eight characters from mktemp count.
        for directory in "$prefix"????????; do
            # find prints the directory only if it passes these tests.
            stale=$(find "$directory" -prune -type d -user "$(id -u)" -mtime +1 2>/dev/null)
            if [ -n "$stale" ]; then
                remove_stage "$directory"
            fi
        done
    done
}

# --- Cleanup of this run

# Remove this run's grants, end its processes, and remove $stage and $tmp. This is the EXIT trap.
clean_up() {
    # Ignore signals, also the one that this function sends below.
    trap '' HUP INT TERM PIPE
    trap - EXIT
    # $run_mark is `gridtui-peers:RUN`, so this pattern matches the marks of all grants of this run.
    remove_key "$run_mark\\.[0-9]*"
    end_feeder_sessions
    # 0 means every process in our process group.
    kill -TERM 0

    if ! rm -rf "$stage" "$tmp" 2>/dev/null; then
        # A process was still writing, or a directory is read-only.
        sleep 0.3
        remove_stage "$stage"
        rm -rf "$tmp"
    fi
}

# End the SSH sessions of our feeders, because sshd would keep a dead one for hours. $tmp/doors has their PIDs.
end_feeder_sessions() {
    local pid
    [ -f "$tmp/doors" ] || return 0
    sort -u "$tmp/doors" | while IFS= read -r pid; do
        # The PID may belong to another program by now.
        case $(cat "/proc/$pid/comm" 2>/dev/null) in
            sshd*) kill -TERM "$pid" 2>/dev/null ;;
        esac
    done
}

# End the script if the controller is silent for a minute, or after $lifetime seconds. Runs in the background.
# If the main process, $main_pid, was killed and could not clean up, do that in its place.
run_watchdog() {
    local interval=5 seconds_alive=0 seconds_silent=0 heartbeat last_heartbeat=''
    while sleep "$interval"; do
        seconds_alive=$((seconds_alive + interval))
        if ! kill -0 "$main_pid" 2>/dev/null; then
            clean_up
            exit
        fi

        # The main process writes a new number to this file for each ping of the controller.
        IFS= read -r heartbeat <"$tmp/beat"
        if [ "$heartbeat" = "$last_heartbeat" ]; then
            seconds_silent=$((seconds_silent + interval))
        else
            seconds_silent=0
        fi
        last_heartbeat=$heartbeat

        if [ "$seconds_silent" -ge 60 ] || [ "$seconds_alive" -ge "$lifetime" ]; then
            kill -TERM "$main_pid"
        fi
    done
}

# --- Receiving, unpacking and installing

# Verify the parts in $stage/in whose hashes are known, and pass them on to the receivers and for unpacking.
# Reports "have PART" or "bad PART" for each. The variable hash_N holds the expected SHA-256 of part N.
check_parts() {
    local file part expected_hash output
    for file in "$stage"/in/*; do
        part=${file##*/}
        is_number "$part" || continue
        # sh has no arrays, so `process_events` stores each hash in a variable of its own.
        eval "expected_hash=\${hash_$part-}"
        # If the controller has not sent the hash yet, a later call checks the part.
        [ -n "$expected_hash" ] || continue

        # The hash is the first word of the output.
        output=$(sha256sum <"$file")
        if [ "${output%% *}" = "$expected_hash" ]; then
            accept_part "$part"
        else
            rm -f "$file"
            report "bad $part"
        fi
    done
    queue_parts_for_unpacking
}

# accept_part PART: move a verified part from $stage/in to $stage/have, report it, and offer it to all $receivers.
accept_part() {
    local part="$1" receiver
    mv -f "$stage/in/$part" "$stage/have/$part"
    # Unpacking gets a link of its own, because the part is deleted from have/ as soon as all nodes have it.
    ln -f "$stage/have/$part" "$stage/order/$part"
    report "have $part"
    for receiver in $receivers; do
        notify_sender "$receiver" "$part"
    done
}

# Give `unpack_parts` the verified parts in their order, from $next_part up to the first one that is still missing.
# Advances $next_part, the first part that is not queued yet. File descriptor 4 is the pipe to `unpack_parts`.
queue_parts_for_unpacking() {
    while [ -e "$stage/order/$next_part" ]; do
        echo "$next_part" >&4
        next_part=$((next_part + 1))
        end_unpacking_if_complete
    done
}

# Tell `unpack_parts`, through file descriptor 4, that the archive has ended, if $next_part has reached $part_count.
# $part_count is `none` until the controller has sent the number of parts.
end_unpacking_if_complete() {
    if [ "$next_part" = "$part_count" ]; then
        echo end >&4
    fi
}

# Print the archive: read the numbers of parts from the standard input until the line "end", and print each part.
print_archive() {
    local part
    while IFS= read -r part; do
        [ "$part" != end ] || return 0
        cat "$stage/order/$part" || return 1
        rm -f "$stage/order/$part"
    done
}

# Copy the standard input to the standard output, and decompress it if $format is gzip.
decompress_archive() {
    case $format in
        gzip) gzip -dc ;;
        *) cat ;;
    esac
}

# Unpack the parts into $stage/out while they arrive. Runs in the background. Reports "unpacked STATUS ERRORS".
unpack_parts() {
    local errors="$tmp/unpack" status
    # tar keeps the modes (-p), but not the owners (-o).
    print_archive <"$tmp/order" |
        decompress_archive 2>"$errors" |
        tar -xopf - -C "$stage/out" 2>>"$errors"
    status=$?
    report "unpacked $status $(print_tail "$errors" 2 400)"
}

# Verify the files in $stage/out, and move them to the destination with $install_command. Runs in the background.
# Reports "placed STATUS MESSAGE". The archive's file `sums` has the hashes of the other files.
install_files() {
    local destination_is_locked=75 attempts=1 status mismatch
    if ! (cd "$stage/out" && sha256sum -c sums) >"$tmp/sums" 2>&1; then
        mismatch=$(grep -v ': OK$' "$tmp/sums" | head -n 1 | head -c 300)
        report "placed 1 a file does not match its hash: $mismatch"
        return
    fi

    # The installed files get the login's own umask, and not the private one of this script.
    umask "$original_umask"
    # While another transfer holds the destination's lock, try again for about 90 seconds.
    while :; do
        eval "$install_command" >"$tmp/placed" 2>&1
        status=$?
        if [ "$status" != "$destination_is_locked" ] || [ "$attempts" -ge 90 ]; then
            break
        fi
        attempts=$((attempts + 1))
        sleep 1
    done
    report "placed $status $(print_tail "$tmp/placed" 3 600)"
}

# --- Feeding other nodes

# notify_sender RECEIVER NOTICE: send a line to the background process that feeds this receiver. See `send_parts`.
notify_sender() {
    local receiver="$1" notice="$2"
    echo "$notice" 1<>"$tmp/child.$receiver"
}

# start_feeding RECEIVER USER ADDRESS PORT HOST_KEY_ALGORITHMS FIRST_PART SKIPPED_PARTS: start a background process that
# feeds a receiver, and add the receiver to $receivers. An earlier process for that receiver is stopped.
# USER to HOST_KEY_ALGORITHMS are for `log_in`, and the last two arguments for `send_parts`.
start_feeding() {
    local receiver="$1" file
    local pipe="$tmp/child.$receiver"
    stop_feeding "$receiver"
    # Replace the pipe of an earlier process, and remove the socket of its login.
    if rm -f "$pipe" "$tmp/link.$receiver" && mkfifo "$pipe"; then
        exec 8<>"$pipe"
    fi

    # The new process inherits file descriptor 8, and reads its notices from there.
    feed_receiver "$@" &
    receivers="$receivers $receiver"
    # Offer it the parts that we already have. `accept_part` offers the later ones.
    for file in "$stage"/have/*; do
        if [ -e "$file" ]; then
            # The file's name is the part's number.
            notify_sender "$receiver" "${file##*/}"
        fi
    done
    exec 8<&-
}

# stop_feeding RECEIVER: if it is one of the $receivers, remove it there, log out of it, and stop the process for it.
stop_feeding() {
    local receiver="$1" other remaining=''
    case " $receivers " in
        *" $receiver "*) ;;
        *) return 0 ;;
    esac

    for other in $receivers; do
        if [ "$other" != "$receiver" ]; then
            remaining="$remaining $other"
        fi
    done
    receivers=$remaining

    # This file has the PID of the ssh from `log_in`.
    kill "$(cat "$tmp/master.$receiver")" 2>/dev/null
    notify_sender "$receiver" stop
}

# feed_receiver RECEIVER USER ADDRESS PORT HOST_KEY_ALGORITHMS FIRST_PART SKIPPED_PARTS: log in to a receiver, and send
# it parts until a notice on file descriptor 8 says to stop. Reports "linked RECEIVER" or "nolink RECEIVER REASON".
feed_receiver() {
    local receiver="$1" user="$2" address="$3" port="$4" host_key_algorithms="$5" first_part="$6" skipped_parts="$7"
    if log_in "$receiver" "$user" "$address" "$port" "$host_key_algorithms"; then
        report "linked $receiver"
        send_parts "$receiver" "$first_part" "$skipped_parts" <&8
    else
        report "nolink $receiver $(print_tail "$tmp/ssh.$receiver" 2 300)"
    fi
}

# log_in RECEIVER USER ADDRESS PORT HOST_KEY_ALGORITHMS: start an ssh in the background that stays logged in to the
# receiver. All transfers share that login, through the socket $tmp/link.RECEIVER. Returns whether the login has worked.
# ssh's PID is written to $tmp/master.RECEIVER, and its errors to $tmp/ssh.RECEIVER.
log_in() {
    local receiver="$1" user="$2" address="$3" port="$4" host_key_algorithms="$5"
    local socket="$tmp/link.$receiver" ssh_pid
    local ciphers=aes128-gcm@openssh.com,chacha20-poly1305@openssh.com,aes256-gcm@openssh.com,aes128-ctr
    local key_exchanges=curve25519-sha256,curve25519-sha256@libssh.org,ecdh-sha2-nistp256
    local post_quantum
    key_exchanges=$key_exchanges,diffie-hellman-group-exchange-sha256

    # Prefer this algorithm if our ssh has it. sshd 10.6 logs a warning about a login without it.
    post_quantum=$(ssh -Q kex | grep -x mlkem768x25519-sha256)
    if [ -n "$post_quantum" ]; then
        key_exchanges=$post_quantum,$key_exchanges
    fi

    # ssh ignores the user's settings (-F), and runs no command (-N). It has no terminal, X11 or agent there (-T -x -a).
    # Its only key for the login is in the controller's agent, whose socket is forwarded to $tmp/agent.
    # It accepts only the host key that the controller has sent. $tmp/known.RECEIVER has it under the name gridtui-peer.
    # It connects from $own_address, because the receiver's grant accepts no other address.
    ssh -F /dev/null -N -T -x -a -p "$port" -l "$user" -S "$socket" -o ControlMaster=yes -o ControlPersist=no \
        -o BatchMode=yes -o PreferredAuthentications=publickey -o IdentityFile=none -o IdentityAgent="$tmp/agent" \
        -o StrictHostKeyChecking=yes -o UserKnownHostsFile="$tmp/known.$receiver" -o GlobalKnownHostsFile=/dev/null \
        -o HostKeyAlias=gridtui-peer -o HostKeyAlgorithms="$host_key_algorithms" \
        -o UpdateHostKeys=no -o CheckHostIP=no \
        -o BindAddress="$own_address" -o ConnectTimeout=5 -o ServerAliveInterval=4 -o ServerAliveCountMax=3 \
        -o ClearAllForwardings=yes -o Compression=no -o LogLevel=ERROR \
        -o KexAlgorithms="$key_exchanges" -o Ciphers="$ciphers" \
        "$address" >/dev/null 2>"$tmp/ssh.$receiver" </dev/null &
    ssh_pid=$!
    echo "$ssh_pid" >"$tmp/master.$receiver"
    wait_for_login "$socket" "$ssh_pid"
}

# wait_for_login SOCKET PID: wait until ssh has logged in, which it shows by creating its control socket.
# Fails if ssh exits first, or needs more than about 10 seconds. In that case, ssh is ended.
wait_for_login() {
    local socket="$1" ssh_pid="$2" attempts=0
    until [ -S "$socket" ]; do
        attempts=$((attempts + 1))
        if [ "$attempts" -gt 200 ] || ! kill -0 "$ssh_pid" 2>/dev/null; then
            kill "$ssh_pid" 2>/dev/null
            return 1
        fi
        sleep 0.05
    done
    return 0
}

# send_parts RECEIVER FIRST_PART SKIPPED_PARTS: send a receiver the parts from FIRST_PART on, as they become available.
# SKIPPED_PARTS has the numbers of those that it already has, separated by commas. Each line of the input is a notice:
#   NUMBER          this part is now in $stage/have
#   again NUMBER    this part did not arrive, and must be sent once more
#   stop            end this function
send_parts() {
    local receiver="$1" first_part="$2" skipped_parts="$3"
    local notice part transfer previous_transfer=''
    # `choose_batch` shares these four variables. In $sent_parts, each number has a space on both sides.
    local lowest_unsent="$first_part" highest_available=-1 sent_parts batch
    sent_parts=" $(echo "$skipped_parts" | tr , ' ') "

    while IFS=' ' read -r notice part; do
        case $notice in
            stop) return ;;
            again)
                mark_as_unsent "$part"
                if [ "$part" -lt "$lowest_unsent" ]; then
                    lowest_unsent=$part
                fi
                ;;
            *)
                # The notice is only the number of a part.
                part=$notice
                if [ "$part" -gt "$highest_available" ]; then
                    highest_available=$part
                fi
                ;;
        esac

        # Start each transfer before waiting for the previous one, so that two run at a time.
        # `choose_batch` sets $batch to the next parts to send.
        while choose_batch; do
            # shellcheck disable=SC2086
            send_batch "$receiver" $batch &
            transfer=$!
            if [ -n "$previous_transfer" ]; then
                wait "$previous_transfer"
            fi
            previous_transfer=$transfer
        done
    done
}

# Set $batch to the numbers of up to four parts that are in $stage/have and not sent yet. Fails if there is none.
# Looks at the parts from $lowest_unsent to $highest_available, adds the chosen ones to $sent_parts, and advances
# $lowest_unsent. Usually only one such part is waiting, so most batches have one part.
choose_batch() {
    local part="$lowest_unsent" batch_size=0
    batch=
    while [ "$part" -le "$highest_available" ] && [ "$batch_size" -lt 4 ]; do
        if is_sent "$part"; then
            # All parts up to this one are sent, so later calls can begin after it.
            if [ "$part" = "$lowest_unsent" ]; then
                lowest_unsent=$((lowest_unsent + 1))
            fi
        elif [ -e "$stage/have/$part" ]; then
            batch="$batch $part"
            batch_size=$((batch_size + 1))
            sent_parts="$sent_parts$part "
        fi
        part=$((part + 1))
    done
    [ -n "$batch" ]
}

# mark_as_unsent PART: remove the number from the list $sent_parts. For the part 2, " 1 2 3 " becomes " 1 3 ".
mark_as_unsent() {
    local part="$1" before after
    before=${sent_parts%%" $part "*}
    after=${sent_parts#*" $part "}
    sent_parts="$before $after"
}

# is_sent PART: return whether the number is in the list $sent_parts.
is_sent() {
    case $sent_parts in
        *" $1 "*) return 0 ;;
        *) return 1 ;;
    esac
}

# send_batch RECEIVER PART...: send parts from $stage/have with one rsync, through the login from `log_in`.
# If that fails, report "sent RECEIVER PART STATUS ERRORS" for each part that is still needed.
send_batch() {
    local receiver="$1" first_part="$2"
    local errors="$tmp/sent.$receiver.$first_part"
    local ssh_command blocking_option='' status part
    shift

    # These options make ssh fail if the shared login is gone, and not connect by itself. So the host `x` is a dummy.
    ssh_command="ssh -F /dev/null -S $tmp/link.$receiver -o ControlMaster=no -o ProxyCommand=false -o BatchMode=yes"
    if [ -e "$tmp/after.$receiver" ]; then
        # The receiver's login shell prints text, which would confuse rsync. `process_events` has stored a script that
        # runs ssh and removes that text. The script cannot work with non-blocking pipes.
        ssh_command="sh $tmp/after.$receiver $ssh_command"
        blocking_option=--blocking-io
    fi

    (
        cd "$stage/have" || exit
        # shellcheck disable=SC2086
        exec rsync -W --timeout=30 $blocking_option -e "$ssh_command" "$@" x:in/ >/dev/null 2>"$errors"
    )
    status=$?
    [ "$status" != 0 ] || return 0

    for part in "$@"; do
        # A part that is gone is not needed: all nodes have it by now.
        if [ -e "$stage/have/$part" ]; then
            report "sent $receiver $part $status $(print_tail "$errors" 2 300)"
        fi
    done
}

# measure_latency NODE ADDRESS PORT: measure the time to connect to another node's sshd. Runs in the background.
# Reports "trip NODE MICROSECONDS". Instead of a number, "none" means unreachable, and "unknown" that we cannot measure.
# NODE is that node's number, and is only repeated in the report.
measure_latency() {
    local node="$1" address="$2" port="$3" microseconds
    if ! has_program bash || ! has_program timeout; then
        report "trip $node unknown"
        return
    fi

    # bash can open a TCP connection. Its $EPOCHREALTIME without the decimal point is the time in microseconds.
    # The time counts only if an SSH server answers, whose first four bytes are `SSH-`.
    # shellcheck disable=SC2016
    local connect='
        before=${EPOCHREALTIME/[.,]/}
        exec 3<>"/dev/tcp/$1/$2" || exit
        after=${EPOCHREALTIME/[.,]/}
        IFS= read -r -n 4 -u 3 banner
        if [ "$banner" = SSH- ]; then
            echo $((after - before))
        fi'
    microseconds=$(timeout 3 bash -c "$connect" - "$address" "$port" 2>/dev/null)
    report "trip $node ${microseconds:-none}"
}

# --- Commands

# Run the commands on file descriptor 3, the pipe `events`, one after another. Runs in the background.
# They come from the controller, except for `wake`, which follows each delivery of parts.
process_events() {
    local verb arg1 arg2 arg3 arg4 arg5 arg6 arg7
    # The functions that this one calls share these variables: the numbers of the nodes that we feed, the next part to
    # unpack, and the number of parts in the archive once that is known.
    receivers=
    next_part=0
    part_count=none

    while IFS=' ' read -r verb arg1 arg2 arg3 arg4 arg5 arg6 arg7; do
        case $verb in
            wake) check_parts ;;
            # part PART HASH: a new part exists. It may have arrived before its hash.
            part)
                eval "hash_$arg1=$arg2"
                check_parts
                ;;
            # count NUMBER: the archive has this many parts.
            count)
                part_count=$arg1
                end_unpacking_if_complete
                ;;
            # drop PART: all nodes have this part.
            drop) rm -f "$stage/have/$arg1" ;;
            # again RECEIVER PART: send this part once more.
            again) notify_sender "$arg1" "again $arg2" ;;
            # prints RECEIVER: its login shell prints text before a command, so `send_batch` needs the filter.
            prints) printf '%s\n' "${preamble_filter-}" >"$tmp/after.$arg1" ;;
            # key RECEIVER TYPE KEY: its host key, for `log_in`.
            key) printf 'gridtui-peer %s %s\n' "$arg2" "$arg3" >"$tmp/known.$arg1" ;;
            # The remaining commands have the arguments of their functions.
            feed) start_feeding "$arg1" "$arg2" "$arg3" "$arg4" "$arg5" "$arg6" "$arg7" ;;
            stop) stop_feeding "$arg1" ;;
            reach) measure_latency "$arg1" "$arg2" "$arg3" & ;;
            put) install_files & ;;
        esac
    done <&3
}

# Read the controller's commands from the standard input, until that ends or the command is `bye`.
# Heartbeats and grants are handled here, in the process that also cleans up. The rest goes to `process_events`.
serve_controller() {
    local line heartbeats=0
    while IFS= read -r line; do
        case $line in
            ping)
                # `run_watchdog` checks that this number changes.
                heartbeats=$((heartbeats + 1))
                echo "$heartbeats" >"$tmp/beat"
                ;;
            "allow "*)
                # The words after `allow` are the arguments. `set -f` keeps the shell from expanding wildcards in them.
                set -f
                # shellcheck disable=SC2086
                grant_access ${line#allow }
                set +f
                ;;
            # forbid NUMBER: remove that grant.
            "forbid "*) remove_key "$run_mark\\.${line#forbid }" ;;
            bye) break ;;
            *) printf '%s\n' "$line" >&3 ;;
        esac
    done
}

# --- Start

# End the script if the node lacks a program that a broadcast needs.
require_programs() {
    local program
    for program in rsync ssh tar gzip sha256sum mktemp mkfifo find sed date dirname; do
        has_program "$program" || exit_as_unfit "$program is not installed"
    done
}

# Set $stage_parent to $destination if that is a directory, or else to the nearest directory above it that exists.
# The result has no slash at its end, so "" is the root directory.
find_stage_parent() {
    local path="$destination"
    until [ -d "$path" ]; do
        # Remove the slashes at the end.
        while [ "$path" != / ] && [ "$path" != "${path%/}" ]; do
            path=${path%/}
        done
        # Remove the last part. Above `/name` is the root directory, and above `name` the current one.
        case $path in
            */*) path=${path%/*} ;;
            *) path=. ;;
        esac
        path=${path:-/}
    done
    stage_parent=${path%/}
}

# Set $own_address and $own_port to those at which the controller has reached this node's sshd.
read_own_address() {
    # SSH_CONNECTION is "CLIENT_ADDRESS CLIENT_PORT SERVER_ADDRESS SERVER_PORT". This drops the first two words.
    local address_and_port="${SSH_CONNECTION#* * }"
    own_address=${address_and_port%% *}
    own_port=${address_and_port#* }
}

# Create the staging directory in $stage_parent, and set $stage to its absolute path. Ends the script if that fails.
create_stage() {
    local reason
    if ! stage=$(mktemp -d "$stage_parent/.gridtui-peers-XXXXXXXX" 2>"$tmp/err"); then
        reason=$(head -c 300 "$tmp/err" | tr '\n' ' ')
        exit_as_unfit "cannot create the staging directory: $reason"
    fi
    case $stage in
        /*) ;;
        *) stage=$PWD/$stage ;;
    esac
    mkdir "$stage/in" "$stage/have" "$stage/order" "$stage/out"
}

# Create in $tmp what deliveries and the background processes need, and open its pipes as file descriptors 3 and 4.
prepare_tmp() {
    # Feeders deliver to this link, because its path has no special characters.
    ln -s "$stage/in" "$tmp/in"
    mkfifo "$tmp/events" "$tmp/order"
    exec 3<>"$tmp/events" 4<>"$tmp/order"
    # The number of the controller's pings so far, for `run_watchdog`.
    echo 0 >"$tmp/beat"

    # The controller runs this script as rsync's server when it delivers parts itself. Its `wake` tells `process_events`
    # that parts have arrived.
    cat >"$tmp/take" <<END
cd $tmp || exit 1
rsync "\$@"
status=\$?
echo wake 1<>events
exit \$status
END
}

# Find out which command (`rsync --server ...`) our rsync asks a receiver to run, and write it to $tmp/speaks.
# A grant must name that command exactly, and it depends on rsync's version. So this runs rsync as `send_batch` does,
# but with the script $tmp/show in the place of ssh. Nothing is sent, and the file and the host `x` are dummies.
record_server_command() {
    # The script drops its first argument, the host, and records the others.
    cat >"$tmp/show" <<END
shift
printf "%s\\n" "\$*" >$tmp/speaks
END
    rsync -W --timeout=30 -e "sh $tmp/show" "$tmp/show" x:in/ >/dev/null 2>&1 </dev/null
}

# has_old_data NAME...: return whether $destination is a file, or a directory that already has one of the names.
has_old_data() {
    local name
    for name in "$@"; do
        if [ -e "$destination/$name" ] || [ -L "$destination/$name" ]; then
            return 0
        fi
    done
    [ -f "$destination" ]
}

# report_ready NAME...: tell the controller that parts can be delivered. `parse_ready` in member.py reads this message.
# The names are those to check for at the destination.
report_ready() {
    local has_data=no free_kib server_command
    if has_old_data "$@"; then
        has_data=yes
    fi
    # Take the number before the percentage in df's second line: `/dev/sda1 1000 400 600 40% /` gives 600.
    free_kib=$(df -Pk "$stage" | sed -n '2s/.* \([0-9][0-9]*\)  *[0-9]*%.*/\1/p')
    server_command=$(head -n 1 "$tmp/speaks" 2>/dev/null)
    # A dash stands for an unknown value.
    report "ready $tmp ${own_address:--} ${own_port:--} $(id -un) $has_data ${free_kib:-0} $server_command"
}

# Work in the home directory, create only private files, and ignore the user's settings for rsync and the language.
# Sets $original_umask, which the installed files need.
reset_environment() {
    original_umask=$(umask)
    umask 077
    export LC_ALL=C
    unset RSYNC_RSH RSYNC_CONNECT_PROG RSYNC_PARTIAL_DIR CDPATH
    cd || exit 1
}

# main DESTINATION INSTALL_COMMAND FORMAT LIFETIME NAME...: set the global variables, prepare the node, start the
# background processes, and serve the controller.
main() {
    destination=$1
    install_command=$2
    format=$3
    lifetime=$4
    shift 4
    main_pid=$$
    authorized_keys=$HOME/.ssh/authorized_keys

    reset_environment
    require_programs
    find_stage_parent
    read_own_address

    tmp=$(mktemp -d /tmp/gridtui-peers-XXXXXXXX) || exit_as_unfit "cannot create a directory in /tmp"
    # The random end of that name identifies this run in the marks of its grants.
    run_mark=gridtui-peers:${tmp##*-}
    stage=
    trap clean_up EXIT
    trap 'exit 1' HUP INT TERM PIPE

    create_stage
    prepare_tmp
    record_server_command
    sweep_keys
    sweep_directories

    process_events &
    unpack_parts &
    run_watchdog &
    report_ready "$@"
    serve_controller
    exit 0
}

main "$@"
