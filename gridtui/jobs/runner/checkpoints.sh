# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper; the launcher sets checkpoints
# Save a job's checkpoint as checkpoint.N in the attempt's directory. The file `checkpoint` has the newest N.

find_checkpoint() ( # arguments of find: applies them to the matching files. Run it in work/
    IFS=$nl
    for each in $checkpoints; do
        # A link in the path could lead out of the sandbox.
        parent=./$each
        while parent=${parent%/*} && [ "$parent" != . ] && [ ! -L "$parent" ]; do :; done
        [ "$parent" != . ] || [ ! -e "./$each" ] || printf '%s\0' "./$each"
    done | xargs -0 -r sh -c "exec find \"\$@\" ! -type d $1" sh
)

list_checkpoint() { (cd work && find_checkpoint "-exec stat -c '%d:%i %s %.Y %.Z %n' {} +") 2>/dev/null; }

is_writing() { # listing: whether a process has one of these files open for writing. proc(5): the link's mode is the file's open mode
    {
        printf '%s\n' "$1" | sed 's/ .*/ file/'
        find /proc/[0-9]*/fd -maxdepth 1 -type l -perm -200 -exec stat -L -c %d:%i {} +
    } 2>/dev/null | awk '$2 { own[$1] = 1; next } $1 in own { found = 1 } END { exit !found }'
}

save_checkpoint() { # fails if a file is being written, or cannot be copied
    listing=$(list_checkpoint)
    [ -z "$listing" ] || [ "$code" ] || ! is_writing "$listing" || return 1
    [ "$listing" ] && [ "$listing" != "$saved" ] || return 0
    rm_tree checkpoint.new && mkdir checkpoint.new || return 1
    (cd work && find_checkpoint "-exec sh -c 'exec cp -pP --parents \"\$@\" ../checkpoint.new' sh {} +") || return 1
    [ "$listing" = "$(list_checkpoint)" ] || return 1
    saved=$listing generation=$((generation + 1))
    mv checkpoint.new checkpoint.$generation && echo $generation >checkpoint.name && mv checkpoint.name checkpoint || return 1
    # The controller may still be fetching the previous one.
    ! mv checkpoint.$((generation - 2)) checkpoint.new || rm_tree checkpoint.new
} 2>/dev/null

save_periodically() { # at most a tenth of the time
    [ "$checkpoints" ] && [ "$pid" ] && [ "$now" -ge "$save_at" ] || return 0
    started=$now before=$generation
    # A sandboxed job must not swap a directory for a link meanwhile.
    [ "$level" = plain ] || [ "$frozen" ] || freeze
    save_checkpoint
    [ "$level" = plain ] || [ "$frozen" ] || thaw
    [ "$generation" != "$before" ] || return 0
    uptime
    save_at=$((now + 1000 + 10 * (now - started)))
    if [ "$frozen" ]; then (tell frozen) & else (tell running) & fi
}

save_before_signal() { # leaves the job frozen, so that it starts no write before the signal arrives
    [ "$checkpoints" ] && [ "$pid" ] && [ -z "$ending$code" ] || return 0
    [ "$frozen" ] || freeze
    frozen=1
    save_checkpoint || torn=1
}

save_at_end() { # what a killed job wrote last may be incomplete, so it is neither saved nor fetched
    [ "$checkpoints" ] && [ "$begun" ] || return 0
    [ "$1" != exit ] || [ "$code" != 0 ] || return 0
    case $1 in exit) [ "$code" -lt 128 ] || torn=1 ;; memory | disk | broken) torn=1 ;; esac
    if [ -z "$torn" ]; then
        save_checkpoint
    else
        (cd work && find_checkpoint '-exec rm -f {} +') 2>/dev/null
    fi
}
