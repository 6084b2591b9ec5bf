# shellcheck shell=sh
# A kept shell, for `--keep`: the job runs its command in tmux or screen, and terminals attach to that.
#
# This is the file `enter.keep` in the job's directory. Its first argument is one of four roles:
#   hold KEEP WALL   Be the job. It ends with the last window, or KEEP seconds after the last heartbeat. WALL is the
#                    job's time limit in seconds, or 0.
#   first, next      Be the first window, which runs the job's command, or a further one, which runs a shell.
#   attach STATUS    Attach this terminal, with STATUS as the bottom line. Exits with 0 when the user detaches, and with
#                    ENDED when the shell has ended.
#
# The other files in the job's directory:
#   enter.first, enter.next   What the windows run (command.py).
#   enter.ready               `PROGRAM DIRECTORY`: tmux or screen, and where its socket is.
#   enter.status              The exit status of the first window. It has only spaces until that ends.
#   enter.screen              The text of the first window at its end. It becomes the job's log.
#   beat                      Each attached terminal or editor creates it every five seconds.
#
# Variables begin with gt_, because assigning an exported one would change it for the user's shell.

gt_job=${0%/*}

# EX_TEMPFAIL of sysexits.h, and the status after SIGHUP.
ENDED=75
HUNG_UP=129
# In seconds: between two looks at `beat`, without a heartbeat until the shell counts as detached, and for the job's
# programs to end. A longer pause than MAX_STEP between two looks means that the job was frozen, which does not count.
TICK=5
DETACHED_AFTER=15
GRACE=10
MAX_STEP=30

# --- tmux or screen

# Run tmux or screen with these arguments, for the job's own session.
gt_tmux() {
    tmux -u -S "$gt_directory/socket" "$@"
}
gt_screen() {
    SCREENDIR=$gt_directory screen -U -S shell "$@"
}

# Set gt_program and gt_directory.
gt_read_ready() {
    read -r gt_program gt_directory <"$gt_job/enter.ready"
}

# Tell the other roles that the session exists, and which program has it.
gt_write_ready() {
    printf '%s %s\n' "$gt_program" "$gt_directory" >"$gt_job/enter.ready"
}

# Run the session in tmux, until its last window is closed.
# shellcheck disable=SC2016 # tmux's shell expands the variable
gt_run_tmux() {
    printf '%s\n' \
        'set -g default-terminal screen-256color' \
        'set -g escape-time 10' \
        'set -g status-left ""' \
        'set -g status-right-length 200' \
        'set -g status-style reverse' \
        "set -g default-command 'exec /bin/sh \"\$GRIDTUI_KEEP\" next'" >"$gt_directory/config" || return
    gt_tmux -f "$gt_directory/config" new-session -d -s shell -n shell /bin/sh "$GRIDTUI_KEEP" first || return
    gt_write_ready
    # Nobody sends this signal, so the command returns when the server exits.
    gt_tmux wait-for end >/dev/null 2>&1
    return 0
}

# Run the session in screen, until its last window is closed. It gets the keys of tmux.
# shellcheck disable=SC2016 # screen expands the variable
gt_run_screen() {
    printf '%s\n' \
        'escape ^Bb' \
        'startup_message off' \
        'term screen-256color' \
        'defscrollback 2000' \
        'defflow off' \
        'altscreen on' \
        'vbell off' \
        'bind c screen /bin/sh "$GRIDTUI_KEEP" next' >"$gt_directory/config" || return
    # With -D -m, screen stays our child.
    gt_screen -c "$gt_directory/config" -D -m -t shell /bin/sh "$GRIDTUI_KEEP" first &
    gt_server=$!
    until gt_has_session || ! kill -0 $gt_server 2>/dev/null; do
        sleep 0.1 2>/dev/null || sleep 1
    done
    gt_write_ready
    wait $gt_server
}

gt_has_session() {
    case $gt_program in
        tmux) gt_tmux has-session ;;
        screen) gt_screen -X sleep 0 ;;
    esac
} >/dev/null 2>&1

# Save the text of the first window, with the lines that have scrolled out.
gt_save_screen() {
    case $gt_program in
        tmux) gt_tmux capture-pane -p -J -S - -t %0 >"$gt_job/enter.screen" ;;
        screen)
            # screen writes the file after the command has returned.
            gt_screen -p 0 -X hardcopy -h "$gt_job/enter.screen" && sleep 1
            ;;
    esac
} 2>/dev/null

# Print the saved text, without the empty lines around it and the spaces at the ends of lines.
gt_print_screen() {
    gt_text=$(LC_ALL=C sed -e 's/ *$//' -e '/./,$!d' "$gt_job/enter.screen" 2>/dev/null)
    [ -z "$gt_text" ] || printf '%s\n' "$gt_text"
}

# --- the job

# gt_hold KEEP WALL
gt_hold() {
    gt_program=screen
    if command -v tmux >/dev/null; then
        gt_program=tmux
    fi
    # The path of a socket must be short, and that of the job's TMPDIR is.
    gt_directory=$TMPDIR/.gridtui-shell
    mkdir -m 700 "$gt_directory" || exit
    # Take the space for this now, because the disk may be full at the end.
    echo '   ' >"$gt_job/enter.status"

    # The windows get these back (gt_restore_variables). screen may lose TMPDIR, because it is setgid. And tmux would
    # ask the login's systemd to move each window out of the job's cgroup, so it must not find that.
    export GRIDTUI_KEEP="$0" GRIDTUI_TMPDIR="$TMPDIR" GRIDTUI_BUS="${DBUS_SESSION_BUS_ADDRESS-}"
    export DBUS_SESSION_BUS_ADDRESS=disabled:
    # A tmux that the user starts belongs to the job, as in shell.sh.
    export TMUX_TMPDIR="$TMPDIR"
    unset TMUX STY

    gt_watch_heartbeats "$1" "$2" &
    "gt_run_$gt_program" || exit
    gt_print_screen
    gt_read_status || exit $HUNG_UP
    exit "$gt_status"
}

# Set gt_status to the exit status of the first window. Fails if that has not ended.
gt_read_status() {
    read -r gt_status 2>/dev/null <"$gt_job/enter.status" && [ "$gt_status" ]
}

# gt_watch_heartbeats KEEP WALL
# End the job when it has had no heartbeat for KEEP seconds. Until then, tell the node's users how long it has left.
gt_watch_heartbeats() {
    gt_keep=$1
    gt_wall=$2
    gt_age=0
    gt_silence=0
    gt_note=''
    gt_read_uptime
    while sleep $TICK; do
        gt_before=$gt_uptime
        gt_read_uptime
        gt_step=$((gt_uptime - gt_before))
        [ $gt_step -le $MAX_STEP ] || gt_step=$TICK
        gt_age=$((gt_age + gt_step))
        gt_silence=$((gt_silence + gt_step))
        if rm "$gt_job/beat" 2>/dev/null; then
            gt_silence=0
        fi

        gt_left=$((gt_keep - gt_silence))
        if [ $gt_silence -lt $DETACHED_AFTER ]; then
            gt_replace_note ''
        elif [ $gt_left -le 0 ]; then
            gt_end_job
        elif [ "$gt_wall" != 0 ] && [ $((gt_wall - gt_age)) -lt $gt_left ]; then
            gt_replace_note $((gt_wall - gt_age))
        else
            gt_replace_note $gt_left
        fi
    done
}

# Set gt_uptime to the seconds since the boot. Setting the node's clock does not change them.
gt_read_uptime() {
    IFS=. read -r gt_uptime _ </proc/uptime
}

# gt_replace_note SECONDS
# Say that the shell is detached and ends in so many seconds, or take that back if SECONDS is empty.
#
# The note is an empty file beside the job's claim (claims.sh), where the GPU board of every user finds it. Its name is
# UID,KEY,detached,PID,START,SECONDS. As with the claim, PID and START are the keeper's, and the pulse removes the file
# after the keeper's end.
gt_replace_note() {
    gt_old_note=$gt_note
    gt_note=''
    gt_claims=${GRIDTUI_CLAIMS:-/dev/shm/gridtui}
    if [ "$1" ] && [ ! -L "$gt_claims" ]; then
        : "${gt_uid:=$(id -u)}"
        read -r gt_keeper gt_start _ <"$gt_job/keeper"
        gt_note=$gt_claims/$gt_uid,${gt_job##*/},detached,$gt_keeper,$gt_start,$1
        # With -C, `>` follows no link that another user has put there.
        set -C
        printf '' >"$gt_note"
        set +C
    fi
    if [ "$gt_old_note" ] && [ "$gt_old_note" != "$gt_note" ]; then
        rm -f "$gt_old_note"
    fi
} 2>/dev/null

# Save the screen, and let the keeper (keeper.sh) end the job as after a time limit.
gt_end_job() {
    gt_replace_note ''
    gt_read_status || gt_save_screen
    gt_print_screen
    # The job's main process must not print it again.
    rm -f "$gt_job/enter.screen"
    echo "end $GRACE wall nobody has returned to the shell within the time of --keep" 1<>"$gt_job/ctl"
    exit
}

# --- the windows

# Undo what gt_hold has changed for tmux and screen.
gt_restore_variables() {
    export TMPDIR="$GRIDTUI_TMPDIR" DBUS_SESSION_BUS_ADDRESS="$GRIDTUI_BUS"
    [ "$GRIDTUI_BUS" ] || unset DBUS_SESSION_BUS_ADDRESS
    unset GRIDTUI_TMPDIR GRIDTUI_BUS GRIDTUI_KEEP
}

# gt_run_window SCRIPT
# Run a script of the job's directory, and set gt_status.
gt_run_window() {
    gt_restore_variables
    # These signals are meant for the command.
    trap : INT QUIT
    gt_stopped=''
    trap gt_stopped=1 TERM
    (cd "$gt_job/work" && exec /bin/sh "$gt_job/$1")
    gt_status=$?
    # Keep the terminal open while the job is being stopped. See linger_if_stopped in shell.sh.
    if [ "$gt_stopped" ]; then
        true | read -r _ <>/proc/self/fd/0
    fi
}

gt_be_first_window() {
    gt_run_window enter.first
    # `1<>` overwrites the spaces, and so needs no new space.
    echo "$gt_status" 1<>"$gt_job/enter.status"
    # A short command may end before the session is announced.
    until [ -s "$gt_job/enter.ready" ]; do
        sleep 0.1 2>/dev/null || sleep 1
    done
    gt_read_ready
    gt_save_screen
}

# --- the user's terminal

# gt_attach STATUS
gt_attach() {
    # Both programs refuse a terminal that the node does not know, such as xterm-kitty.
    if command -v tput >/dev/null && ! tput clear >/dev/null 2>&1; then
        export TERM=xterm-256color
    fi
    unset TMUX STY
    gt_read_ready
    gt_require_session

    # -d detaches other terminals, such as one whose laptop was closed. It would otherwise limit the window's size.
    case $gt_program in
        tmux) gt_tmux set -g status-right "$1" ';' attach-session -d ;;
        screen)
            gt_screen -X hardstatus alwayslastline "$1"
            gt_screen -A -d -r
            ;;
    esac
    gt_status=$?
    gt_require_session
    exit $gt_status
}

# Exit unless the session answers: with ENDED if the job's main process ends too, and otherwise with an error.
gt_require_session() {
    gt_has_session && return
    read -r gt_pid _ 2>/dev/null <"$gt_job/pid" || exit $ENDED
    for _ in $(seq 40); do
        grep -qs enter.keep "/proc/$gt_pid/cmdline" || exit $ENDED
        sleep 0.25 2>/dev/null || sleep 1
    done
    echo "gridtui: $gt_program does not answer at its socket in $gt_directory" >&2
    exit 1
}

case $1 in
    hold) gt_hold "$2" "$3" ;;
    first) gt_be_first_window ;;
    next) gt_run_window enter.next ;;
    attach) gt_attach "$2" ;;
esac
