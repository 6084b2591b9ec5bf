# shellcheck shell=sh
# Find the files that a project's job has created or changed.

list_work() { (cd work && find . ! -type d ! -path '*[[:cntrl:]]*' -exec stat -c '%i %s %a %.Y %n' {} +) 2>/dev/null; }

remove_unchanged() { # leaves only what has to go back to a project. The file `sent` has the listing before the start
    [ -s sent ] || return 0
    list_work | awk 'NR == FNR { sent[$0] = 1; next } $0 in sent { print substr($0, index($0, " ./") + 1) }' sent - >unchanged
    (
        cd work || exit
        tr '\n' '\0' <../unchanged | xargs -0 -r rm -f
        find . -mindepth 2 -maxdepth 3 -name pyvenv.cfg -exec sh -c 'rm -rf "${1%/*}"' sh {} \;
        find . -type d -name __pycache__ -prune -exec rm -rf {} +
        sed 's,/[^/]*$,,' ../unchanged | sort -ru | tr '\n' '\0' | xargs -0 -r rmdir -p
    ) 2>/dev/null
}
