# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Level plain: only a separate session and resource limits.
launch() {
    box_reset
    box_tmp
    # The path of a Unix socket has at most 107 bytes, and the home may be on a network file system.
    TMPDIR=$(mktemp -d "${TMPDIR:-/tmp}/gridtui-job.XXXXXX" 2>/dev/null) || TMPDIR=$job/tmp
    printf 'tmp %s\n' "$TMPDIR" >"$job/box.tmp"
    export TMPDIR GRIDTUI_UNIT="$unit"
    box_visible
    box_enter
    cd "$work" || box_fail "cannot enter $work"
    echo began >"$job/began" || box_fail "cannot write to $job"
    exec setsid /bin/sh "$job/cmd" </dev/null
}
sweep() (
    box_reset
    box_sweep
    box_status=$?
    if box_find tmp "$job/box.tmp" && [ "$box_rest" != "$job/tmp" ]; then
        rm -rf "$box_rest" || { chmod -R u+rwx "$box_rest" && rm -rf "$box_rest"; }
    fi
    exit $box_status
) 2>/dev/null
