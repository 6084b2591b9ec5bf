# Save a job's checkpoint as checkpoint.N in the attempt's directory. The file `checkpoint` has the newest N; 0 is what the job started with.
#
# Each file is judged by itself. These variables have a line `DEVICE:INODE SIZE DATE TIME ZONE ./NAME` per file, with its ctime:
#   listing       the matching files at the last inspection
#   complete      those of them that nobody was writing
#   interrupted   the files that were being written when a signal came; they stay doubtful after they are closed
#   saved         the originals of the files in the newest copy
listing='' complete='' interrupted='' saved=''
checkpoints='' # the patterns, one per line; the launcher sets them
generation=-1 save_at=0 save_error='' last_problems='' reported_problems=''

begin_checkpoints() {
    [ "$checkpoints" ] || return 0
    listing=$(list_checkpoint) complete=$listing
    save_checkpoint
    generation=0
}

list_checkpoint() ( # each SQLite database is followed by its journal, without which it is damaged
    local IFS="$nl" pattern parent
    [ ! -L workspace ] || [ "$(cd -P work && pwd)" = "$(readlink work)" ] || exit
    cd work || exit
    for pattern in $checkpoints; do
        # A link in the path could lead out of the sandbox.
        parent=./$pattern
        while parent=${parent%/*} && [ "$parent" != . ] && [ ! -L "$parent" ]; do :; done
        [ "$parent" != . ] || [ ! -e "./$pattern" ] || printf '%s\0' "./$pattern" "./$pattern-wal" "./$pattern-journal"
    done | xargs -0 -r sh -c 'exec find "$@" \( -type f -o -type l \) ! -path "$0" -exec stat -c "%d:%i %s %z %n" {} +' "*$nl*" | sort -u -k 6
) 2>/dev/null

select_files() { # lines, `with` or `without`, what to compare (inode, name or line), other lines
    [ -z "$1" ] || printf '%s\n-\n%s\n' "$4" "$1" | awk -v mode="$2" -v part="$3" '
        { key = part == "inode" ? $1 : part == "name" ? substr($0, index($0, " ./")) : $0 }
        part == "name" { sub(/-(wal|journal|shm)$/, "", key) } # the parts of an SQLite database count as one
        !past_others { others[key] = 1; past_others = $0 == "-"; next }
        NF && (key in others) == (mode == "with")'
}

apply_to_files() { # lines, directory, shell text: runs it there with the names as arguments, and the attempt's directory as $0
    [ -z "$1" ] || printf '%s\n' "$1" | cut -d ' ' -f 6- | tr '\n' '\0' | (cd "$2" && xargs -0 -r sh -c "$3" "$job")
}

inspect_checkpoint() { # updates listing and complete
    local open=''
    listing=$(list_checkpoint)
    # proc(5): the link's mode is the file's open mode.
    [ -z "$listing" ] || [ "$exit_status" ] || open=$(find /proc/[0-9]*/fd -maxdepth 1 -type l -perm -200 -exec stat -L -c %d:%i {} + 2>/dev/null)
    complete=$(select_files "$listing" without inode "$open$nl$interrupted")
}

save_checkpoint() { # copies the complete files, and keeps the previous copy of the others. Sets save_error
    local changed unstable reused
    complete=$(select_files "$complete" without name "$(select_files "$listing" without line "$complete")")
    # Without a first copy, a file that is left out here would also vanish from the controller's checkpoint.
    [ "$saved" ] || [ -z "$save_error" ] || [ "$complete" = "$listing" ] || return 0
    changed=$(select_files "$complete" with name "$(select_files "$complete" without line "$saved")")
    save_error=$({ rm -rf checkpoint.new && mkdir checkpoint.new &&
        apply_to_files "$changed" work 'cp -pP --parents "$@" "$0/checkpoint.new"'; } 2>&1 | grep -v -e 'No such file' -e 'was replaced')
    if [ "$changed" ]; then
        unstable=$(select_files "$changed" with name "$(select_files "$changed" without line "$(list_checkpoint)")")
        apply_to_files "$unstable" checkpoint.new 'rm -f "$@"'
        changed=$(select_files "$changed" without line "$unstable") complete=$(select_files "$complete" without line "$unstable")
        apply_to_files "$changed" checkpoint.new 'sync "$@"'
    fi
    reused=$(select_files "$saved" without name "$changed")
    # A deleted file stays while its successor may still be in the writing.
    if [ "$complete" = "$listing" ] || [ "$(select_files "$changed" without name "$saved")" ]; then
        reused=$(select_files "$reused" with name "$listing")
    fi
    if [ -z "$save_error" ] && [ "$changed$reused" ] && [ "$changed$reused" != "$saved" ]; then
        if save_error=$(publish_checkpoint "$reused" 2>&1); then
            saved=$changed${changed:+${reused:+$nl}}$reused generation=$((generation + 1))
            # The controller may still be fetching the previous one.
            mv checkpoint.$((generation - 2)) checkpoint.new
        fi
    fi
    remove_trees checkpoint.new
} 2>/dev/null

publish_checkpoint() { # the files that checkpoint.new takes from the previous copy
    apply_to_files "$1" "checkpoint.$generation" 'set -- --parents "$@" ../checkpoint.new; cp -lP "$@" 2>/dev/null || cp -pP "$@"' &&
        echo $((generation + 1)) >checkpoint.name && mv checkpoint.new checkpoint.$((generation + 1)) && mv checkpoint.name checkpoint
}

save_periodically() { # at most a tenth of the time
    local started="$now" before="$generation" needs_freeze=''
    [ "$checkpoints" ] && [ "$pid" ] || return 0
    # A sandboxed job must not swap a directory for a link meanwhile.
    [ "$level" = plain ] || [ "$state" = frozen ] || { needs_freeze=1 && freeze; }
    inspect_checkpoint
    [ "$now" -lt "$save_at" ] || save_checkpoint
    [ -z "$needs_freeze" ] || thaw
    warn_of_unsaved
    [ "$generation" != "$before" ] || [ "$save_error" ] && [ "$started" -ge "$save_at" ] || return 0
    read_clock
    save_at=$((now + 1000 + 10 * (now - started)))
    announce_state # the controller then fetches the checkpoint
}

warn_of_unsaved() { # names, once, what two inspections in a row could not save
    local problems lasting
    problems=$(
        [ -z "$save_error" ] || printf 'cannot save the checkpoint: %s\n' "${save_error##*: }"
        select_files "$listing" without line "$complete" | sed 's,[^/]*/\(.*\),the checkpoint file \1 is not saved while it is being written,'
    )
    lasting=$(select_files "$(select_files "$problems" with line "$last_problems")" without line "$reported_problems")
    last_problems=$problems
    [ "$lasting" ] || return 0
    lasting=${lasting%%"$nl"*} # one per inspection
    reported_problems=$reported_problems$nl$lasting
    log_warning "$lasting"
}

log_warning() { # text: adds it to the job's log. Only a project has a standard error of its own (see streams.py)
    if [ -e sent ] || [ -L workspace ]; then printf '\033_gridtui:2\033\134gridtui: %s\n\033_gridtui:1\033\134' "$1"; else printf 'gridtui: %s\n' "$1"; fi 2>/dev/null >>out
}

save_before_signal() { # while the job is frozen
    inspect_checkpoint
    save_checkpoint
    interrupted=$(select_files "$listing" without line "$complete")
}

save_at_end() { # of a job that has not succeeded
    local seen_complete="$complete"
    [ "$checkpoints" ] || return 0
    inspect_checkpoint
    # Nobody saw which files were open at a crash.
    ! has_crashed || complete=$(select_files "$complete" with line "$seen_complete")
    save_checkpoint
    [ -z "$save_error" ] || log_warning "cannot save the checkpoint: ${save_error##*: }"
    mark_incomplete "$(select_files "$listing" without line "$complete")"
}

mark_incomplete() { # lines: renames these files, and puts their saved copies in their place. The suffix is that of staging/model.py
    local copies
    copies=$(select_files "$saved" with name "$1")
    apply_to_files "$1" work 'for name; do
        marked=$name.gridtui-incomplete
        while [ -e "$marked" ] || [ -L "$marked" ]; do marked=$marked.gridtui-incomplete; done
        for suffix in "" -wal -journal -shm; do [ ! -f "$name$suffix" ] && [ ! -L "$name$suffix" ] || mv "$name$suffix" "$marked$suffix"; done
    done'
    apply_to_files "$copies" "checkpoint.$generation" 'for name; do
        place=$0/work/$name
        [ ! -e "$place" ] && [ ! -L "$place" ] || continue
        { [ ! -L "$0/workspace" ] && cp -lP "$name" "$place"; } || cp -pP "$name" "$place" || rm -f "$place"
        marked=$place.gridtui-incomplete
        [ -L "$place" ] || [ -L "$marked" ] || [ -e "$marked-wal" ] || [ -e "$marked-journal" ] || ! cmp -s "$place" "$marked" || rm "$marked"
    done'
} 2>/dev/null
