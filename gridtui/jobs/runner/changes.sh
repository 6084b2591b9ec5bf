# Find the files that a project's job has created or changed, if it has no workspace.

list_work() { (cd work && find . ! -type d ! -path '*[[:cntrl:]]*' -exec stat -c '%.Z %i %s %a %.Y %n' {} +) 2>/dev/null; }

remove_unchanged() { # leaves only what has to go back to a project. The file `sent` has the listing before the start
    [ -e sent ] || return 0
    # Only the ctime shows a write that restores the modification time. A sandbox changes it too, but before the job starts (files.sh).
    list_work | awk -v start="$(stat -c %.Z tmp/.gridtui 2>/dev/null)" '
        { file = substr($0, length($1) + 2); name = substr($0, index($0, " ./") + 1) }
        FILENAME == "sent" { sent[file] = $1; next }
        file in sent && ($1 == sent[file] || $1 + 0 < start + 0) { same[name] = 1; next }
        sub(/-(wal|journal)$/, "", name) { has_journal[name] = 1 } # of no use without its SQLite database
        END { for (name in same) if (!(name in has_journal)) print name }' sent - >unchanged ||
        printf '' >unchanged # a name that a full disk has cut short may be that of a result
    (
        rm -f tmp/.gridtui # all that remains counts, also the files of a renamed directory
        cd work || exit
        tr '\n' '\0' <../unchanged | xargs -0 -r rm -f
        remove_environments .
        sed 's,/[^/]*$,,' ../unchanged | sort -ru | tr '\n' '\0' | xargs -0 -r rmdir -p
    ) 2>/dev/null
}

remove_environments() { # directory: removes the bulk of each venv. With RECORD, the controller tells the rest from results (files/environments.py)
    find "$1" -type f -name pyvenv.cfg -exec sh -c 'cd "${1%/*}" &&
        find . -depth \( -path "./lib*/py*/site-packages/*" ! -name RECORD -o -type l -path "./bin/py*" \) -delete' sh {} \;
    find "$1" -type d -name __pycache__ -prune -exec rm -rf {} +
}

list_written() { # key of a running attempt: prints its folder, and `SIZE TIME ./NAME` for each file that it has written, except in environments
    local start
    cd "$spool/$1" && [ ! -e folder ] || exit 0
    start=$(stat -c %.Z tmp/.gridtui 2>/dev/null)
    cd -P work && pwd || exit
    find . \( -name "*$nl*" -o -name __pycache__ -o -name site-packages -o -name .git -o -name .gridtui-uv \) -prune -o \( -type f -o -name conda-meta \) \
        -exec stat -c '%.Z %s %.Y %n' {} + 2>/dev/null | awk -v start="$start" "$AWK_FUNCTIONS"'
        { note_environment() }
        $1 + 0 >= start + 0 { lines[++count] = substr($0, length($1) + 2) }
        END { for (i = 1; i <= count; i++) { $0 = lines[i]; if (find_environment(get_name()) == "") print } }'
}
