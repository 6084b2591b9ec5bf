# shellcheck shell=sh disable=SC2016,SC2154 # command.py sets gt_setup, gt_command, gt_shell, gt_folder and gt_terminal
# Run a project's command in its folder and in the login shell, with its standard error marked in the log (see streams.py).
# A program that a shell starts in the background ignores SIGINT, and no shell can undo that. env can since coreutils 8.31.
if [ -z "${GRIDTUI_RESTARTED-}$gt_terminal" ]; then
    export GRIDTUI_RESTARTED=1
    ! env --default-signal=INT true 2>/dev/null || exec env --default-signal=INT /bin/sh "$0"
    ! command -v perl >/dev/null || PERL_BADLANG=0 exec perl -e '$SIG{INT} = "DEFAULT"; delete $ENV{PERL_BADLANG}; exec @ARGV' /bin/sh "$0"
fi
unset GRIDTUI_RESTARTED
cd -P . || exit # work/ may be a link (files.sh)
GRIDTUI_RUN=${TMPDIR:-/tmp}/.gridtui-run${gt_terminal:+.$$} GRIDTUI_DIR=${0%/*}
export GRIDTUI_RUN GRIDTUI_DIR
[ -z "$gt_folder" ] || cd "./$gt_folder" || exit
[ ! -e "$GRIDTUI_DIR/folder" ] || cd "$(cat "$GRIDTUI_DIR/folder")" || exit
rm -rf "$GRIDTUI_RUN" && mkdir "$GRIDTUI_RUN" && mkfifo "$GRIDTUI_RUN/stderr" || exit
printf %s "$gt_command" >"$GRIDTUI_RUN/command"
# A profile may print, change the directory, or select GPUs.
{
    if [ "$gt_terminal" ]; then echo 'exec <&7 >&7 2>&7 7>&-'; else echo 'exec >&7 2>"$GRIDTUI_RUN/stderr" 7>&-'; fi
    echo ': >"$GRIDTUI_RUN/entered"; cd "$GRIDTUI_FOLDER" || exit'
    export -p | grep -E '^export (CUDA_DEVICE_ORDER|(CUDA|HIP|ROCR)_VISIBLE_DEVICES)='
    printf '%s\n' "$gt_setup"
} >"$GRIDTUI_RUN/enter" || exit
export GRIDTUI_FOLDER="$PWD"

# One write of at most 4,096 bytes is never mixed with standard output (pipe(7)).
(
    [ -z "$gt_terminal" ] || exit
    trap '' TERM INT
    cd "$GRIDTUI_RUN" && exec <stderr || exit
    while printf '\033_gridtui:2\033\134' >chunk; do
        LC_ALL=C dd bs=4000 count=1 >>chunk 2>count || break
        read -r gt_records _ <count || break
        [ "$gt_records" != 0+0 ] || exit 0
        printf '\033_gridtui:1\033\134' >>chunk && cat chunk
    done
    exec cat
) &
gt_marker=$!

gt_stopped=''
trap gt_stopped=1 TERM INT
gt_run='. "$GRIDTUI_RUN/enter"; eval "$(cat "$GRIDTUI_RUN/command")"'
gt_try() { [ -e "$GRIDTUI_RUN/entered" ] || [ "$gt_stopped" ] || { "$@" 7>&1 </dev/null >/dev/null 2>&1; gt_status=$?; }; }
case ${gt_shell##*/} in
    '') ;;
    bash | zsh | sh | dash | ash | ksh | mksh)
        # Ubuntu's .bashrc, where conda puts itself, ends early unless the shell is interactive. Others replace such a shell with tmux.
        # After Ctrl-Z, that shell would exit and take the program along.
        gt_try "$gt_shell" -lic "${gt_terminal:+trap : INT; }($gt_run)${gt_terminal:+; gt_status=\$?; while [ \$gt_status = 148 ]; do fg; gt_status=\$?; done; exit \$gt_status}"
        gt_try "$gt_shell" -lc "($gt_run)"
        ;;
    *)
        exec 8>&1 # tcsh closes the descriptors that it inherits
        if [ "$gt_terminal" ]; then gt_open='<>'; else gt_open='>>'; fi
        printf '%s\n' "exec 7$gt_open/proc/$$/fd/8; $gt_run" >"$GRIDTUI_RUN/run"
        gt_try "$gt_shell" -l -c 'exec /bin/sh "$GRIDTUI_RUN/run"'
        gt_try "$gt_shell" -c 'exec /bin/sh "$GRIDTUI_RUN/run"'
        ;;
esac
[ -z "$gt_shell" ] || gt_run="echo 'echo \"gridtui: the login shell does not run commands; using /bin/sh\" >&2' >>\"\$GRIDTUI_RUN/enter\"; $gt_run"
gt_try /bin/sh -c "$gt_run"

# A background process may hold standard error open.
(sleep 3 && kill -s KILL "$gt_marker") >/dev/null 2>&1 &
wait "$gt_marker" 2>/dev/null
kill -s KILL $! 2>/dev/null
exit "${gt_status-143}"
