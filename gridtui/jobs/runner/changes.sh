# Find the files that a project's job has created or changed.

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
        : >unchanged # a name that a full disk has cut short may be that of a result
    (
        rm -f tmp/.gridtui # all that remains counts, also the files of a renamed directory
        cd work || exit
        tr '\n' '\0' <../unchanged | xargs -0 -r rm -f
        # The bulk of each venv. With RECORD, the controller tells the rest of it from results (files/environments.py).
        find . -type f -name pyvenv.cfg -exec sh -c 'cd "${1%/*}" &&
            find . -depth \( -path "./lib*/py*/site-packages/*" ! -name RECORD -o -type l -path "./bin/py*" \) -delete' sh {} \;
        find . -type d -name __pycache__ -prune -exec rm -rf {} +
        sed 's,/[^/]*$,,' ../unchanged | sort -ru | tr '\n' '\0' | xargs -0 -r rmdir -p
    ) 2>/dev/null
}
