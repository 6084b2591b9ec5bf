# shellcheck shell=sh disable=SC2016,SC2154 # command.py sets the variables that are listed below
# Run a project's command in its folder and in the login shell, with its standard error marked in the log.
#
# This is the end of the job's file `cmd`, which is $0. command.py sets these variables before it:
#   gt_command    the user's command
#   gt_setup      shell text that runs before it, but after the login shell's profile
#   gt_shell      the login shell, or empty to use /bin/sh without a profile
#   gt_folder     the folder to change to, or empty
#   gt_terminal   1 if a terminal runs this, whose standard error is not marked. Otherwise empty
# Variables begin with gt_, because assigning an exported one would change it for the job.
#
# Files in the temporary directory $GRIDTUI_RUN:
#   command   the user's command
#   enter     what the login shell runs first
#   entered   exists once a shell has done so
#   stderr    the FIFO that is the command's standard error
#
# A profile may print. So the login shell starts without output, and `enter` restores that from descriptor 7.

# Start this script again, with SIGINT and SIGQUIT restored, if a program for that exists.
# A program that a shell starts in the background ignores both, and no shell can undo that.
# GRIDTUI_RESTARTED keeps the new process from doing it again. Returns only if there is no such program.
gt_restart_with_sigint() {
    export GRIDTUI_RESTARTED=1
    # env can do it since coreutils 8.31.
    if env --default-signal=INT,QUIT true 2>/dev/null; then
        exec env --default-signal=INT,QUIT /bin/sh "$0"
    fi
    if command -v perl >/dev/null; then
        # PERL_BADLANG=0 silences Perl's warning about a missing locale. The job must not inherit it.
        PERL_BADLANG=0 exec perl -e '
            $SIG{INT} = $SIG{QUIT} = "DEFAULT";
            delete $ENV{PERL_BADLANG};
            exec @ARGV' /bin/sh "$0"
    fi
}

# Print the content of `enter`: the commands that the login shell runs after its profile.
gt_print_enter() {
    # Restore the output from descriptor 7, and close that. A terminal is also the input and the standard error.
    if [ "$gt_terminal" ]; then
        echo 'exec <&7 >&7 2>&7 7>&-'
    else
        echo 'exec >&7 2>"$GRIDTUI_RUN/stderr" 7>&-'
    fi
    # Create `entered`, and return to the job's folder, which the profile may have left.
    echo ': >"$GRIDTUI_RUN/entered"; cd "$GRIDTUI_FOLDER" || exit'
    # The profile may also change the variables that select the job's GPUs. Print commands that export our values again.
    export -p | grep -E '^export (CUDA_DEVICE_ORDER|(CUDA|HIP|ROCR)_VISIBLE_DEVICES)='
    printf '%s\n' "$gt_setup"
}

# Copy the FIFO `stderr` to standard output, in chunks that are enclosed in two markers (../files/streams.py), and exit.
# A chunk begins with `ESC _gridtui:2 ESC \` and ends with `ESC _gridtui:1 ESC \`. For printf, \033 is ESC, and \134 is
# the backslash. With a terminal, this only exits.
gt_mark_errors() {
    [ -z "$gt_terminal" ] || exit
    # Keep copying while the job is being stopped, so that its last messages arrive.
    trap '' TERM INT
    cd "$GRIDTUI_RUN" || exit
    exec <stderr || exit
    # One write of at most 4,096 bytes is never mixed with the command's standard output (pipe(7)). So each round puts
    # the markers and the text together in the file `chunk`, and `cat` writes that at once.
    while printf '\033_gridtui:2\033\134' >chunk; do
        # The Rust dd takes its language from LANG, whatever LC_ALL says.
        LC_ALL=C LANG=C dd bs=4000 count=1 >>chunk 2>count || break
        # The file `count` has dd's statistics. At the end of the input, they begin with `0+0 records in`.
        read -r gt_records _ <count || break
        [ "$gt_records" != 0+0 ] || exit 0
        printf '\033_gridtui:1\033\134' >>chunk && cat chunk
    done
    # The files cannot be written, so go on without markers.
    exec cat
}

# gt_try SHELL ARGUMENT...
# Run a shell, and set gt_status. Does nothing if an earlier shell has reached the command, or the job is being stopped.
# gt_status is the shell's exit status. The shell has no input or output, but gets our standard output as descriptor 7.
gt_try() {
    if [ -e "$GRIDTUI_RUN/entered" ] || [ "$gt_stopped" ]; then
        return 0
    fi
    "$@" 7>&1 </dev/null >/dev/null 2>&1
    gt_status=$?
}

# Try to run the command in a login shell that understands sh.
# gt_run is the shell text that runs `enter` and then the command.
gt_try_posix_shell() {
    # An interactive shell can stop and resume a subshell as a whole.
    gt_subshell="($gt_run)"
    if [ "$gt_terminal" ]; then
        # After Ctrl-Z (status 148), the shell would exit and take the program along. So resume the program.
        # With `trap : INT`, Ctrl-C ends only the program, and the shell can still pass on its status.
        gt_resume='while [ $gt_status = 148 ]; do fg; gt_status=$?; done'
        gt_interactive="trap : INT; $gt_subshell; gt_status=\$?; $gt_resume; exit \$gt_status"
    else
        gt_interactive=$gt_subshell
    fi
    # Ubuntu's .bashrc, where conda puts itself, ends early unless the shell is interactive. So try that first.
    gt_try "$gt_shell" -lic "$gt_interactive"
    # This runs only if that shell has not reached the command, as when its profile replaces it with tmux.
    gt_try "$gt_shell" -lc "$gt_subshell"
}

# Try to run the command in another login shell, such as fish or tcsh, which then starts /bin/sh for it.
# gt_run is the shell text that runs `enter` and then the command. It goes into the file `run`, for /bin/sh.
gt_try_other_shell() {
    # `enter` needs our output as descriptor 7, but tcsh closes the descriptors that it inherits.
    # So this process keeps the output open as its descriptor 8, and /bin/sh opens it again through /proc.
    exec 8>&1
    # A terminal is opened for reading and writing. Any other output is opened for appending.
    if [ "$gt_terminal" ]; then
        gt_open='<>'
    else
        gt_open='>>'
    fi
    printf '%s\n' "exec 7$gt_open/proc/$$/fd/8; $gt_run" >"$GRIDTUI_RUN/run"
    gt_try "$gt_shell" -l -c 'exec /bin/sh "$GRIDTUI_RUN/run"'
    # Not every shell takes -l together with -c.
    gt_try "$gt_shell" -c 'exec /bin/sh "$GRIDTUI_RUN/run"'
}

if [ -z "${GRIDTUI_RESTARTED-}" ] && [ -z "$gt_terminal" ]; then
    gt_restart_with_sigint
fi
unset GRIDTUI_RESTARTED

# work/ may be a link (files.sh).
cd -P . || exit
# Each terminal has a directory of its own.
GRIDTUI_RUN=${TMPDIR:-/tmp}/.gridtui-run${gt_terminal:+.$$}
GRIDTUI_DIR=${0%/*}
export GRIDTUI_RUN GRIDTUI_DIR
if [ "$gt_folder" ]; then
    cd "./$gt_folder" || exit
fi
# A job that runs in place, on a shared file system, has this file.
if [ -e "$GRIDTUI_DIR/folder" ]; then
    cd "$(cat "$GRIDTUI_DIR/folder")" || exit
fi

rm -rf "$GRIDTUI_RUN" || exit
mkdir "$GRIDTUI_RUN" || exit
mkfifo "$GRIDTUI_RUN/stderr" || exit
printf %s "$gt_command" >"$GRIDTUI_RUN/command"
gt_print_enter >"$GRIDTUI_RUN/enter" || exit
export GRIDTUI_FOLDER="$PWD"

(gt_mark_errors) &
gt_marker=$!

gt_stopped=''
trap gt_stopped=1 TERM INT
gt_run='. "$GRIDTUI_RUN/enter"; eval "$(cat "$GRIDTUI_RUN/command")"'
case ${gt_shell##*/} in
    '') ;;
    bash | zsh | sh | dash | ash | ksh | mksh) gt_try_posix_shell ;;
    *) gt_try_other_shell ;;
esac

# The last resort is /bin/sh. If it stands in for a login shell, it first adds a warning to `enter`.
if [ "$gt_shell" ]; then
    gt_warning='echo "gridtui: the login shell does not run commands; using /bin/sh" >&2'
    gt_run="echo '$gt_warning' >>\"\$GRIDTUI_RUN/enter\"; $gt_run"
fi
gt_try /bin/sh -c "$gt_run"

# Wait for the rest of standard error, but at most three seconds, because a background process may hold it open.
# A timer in the background would outlive this script, and the keeper would search all processes of the node for it.
for gt_pause in 0.001 0.004 0.015 0.03 0.05 0.1 0.3 0.5 1 1 over; do
    kill -s 0 "$gt_marker" || break
    if [ $gt_pause = over ]; then
        kill -s KILL "$gt_marker"
    else
        sleep $gt_pause
    fi
done 2>/dev/null
# If the job was stopped before any shell ran, exit as after SIGTERM.
exit "${gt_status-143}"
