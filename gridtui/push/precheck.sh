# shellcheck disable=SC3043
# Read-only questions before a transfer. The controller appends the calls. Each answer ends with a NUL.
start=$PWD
PATH=$PATH:/usr/sbin:/sbin

# look PATH: the kind (d directory, l link to one, f anything else, - missing, ? hidden from us), the real path, the link's text.
look() {
    kind=- real='' link='' above=$1
    if [ -d "$1" ]; then
        kind=d
        [ -L "$1" ] && kind=l link=$(readlink "$1")
        cd -P "$1" 2>/dev/null && real=$PWD && { cd "$start" || exit; }
    elif [ -e "$1" ] || [ -L "$1" ]; then
        kind=f
    else
        while [ ! -e "$above" ] && [ "$above" != "${above%/*}" ]; do above=${above%/*}; done
        [ -d "$above" ] && [ ! -x "$above" ] && kind='?'
    fi
    printf '%s\0' "$kind" "$real" "$link"
}

attributes() { printf '%s\0' "$(stat -Lc '%a %U %G' "$1" 2>/dev/null)"; }

lacks_aes() { grep -qsw aes /proc/cpuinfo || printf yes; printf '\0'; }

answer() {
    tr -d '\000'
    printf '\0'
}

show() { head -c 4194304 "$1" 2>/dev/null | answer; }

key_settings() { grep -hiE '^[[:space:]]*(Authorized[a-z]*File|HostKey|TrustedUserCAKeys)' /etc/ssh/sshd_config /etc/ssh/sshd_config.d/*.conf 2>/dev/null | answer; }

# try_sshd TEXT: sshd's complaints about this configuration.
try_sshd() { printf '%s\n' "$1" | sshd -t -f /dev/stdin 2>&1 | grep /dev/stdin | grep -v -i -e deprecated -e unsupported\ option | answer; }

# describe DIRECTORY NAME...: the type and mode, owner, group, size and time of those that exist.
describe() (
    cd -P "$1" 2>/dev/null && shift && stat -c '%f %u %g %s %Y %y %n//' "$@" 2>/dev/null
    printf '\0'
)

# find_hidden PATH...: the first directory that we may not look into.
find_hidden() {
    local path
    for path; do
        if [ -d "$path" ] && [ ! -x "$path" ]; then
            printf %s "$path"
            break
        fi
    done
    printf '\0'
}

show_link() { readlink "$1" | answer; }

# print_foreign_link PATH: the first link on the way to PATH that belongs neither to root nor to the login, with its owner and text.
print_foreign_link() {
    local rest="$1/" reached=. hops=0 next target
    case $rest in /*) reached='' ;; esac
    while [ -n "$rest" ] && [ "$hops" -lt 40 ]; do
        next=$reached/${rest%%/*}
        rest=${rest#*/}
        if [ "$next" = "$reached/" ]; then
            continue
        elif [ ! -L "$next" ]; then
            reached=$next
            continue
        fi
        target=$(readlink "$next")
        case $(stat -c %u "$next") in
        0 | "${SUDO_UID:-$(id -u)}") ;;
        *)
            printf '%s\0' "$next" "$(stat -c %U "$next")" "$target"
            return 0
            ;;
        esac
        case $target in /*) reached='' ;; esac
        rest=$target/$rest
        hops=$((hops + 1))
    done
    return 1
}

find_foreign_link() { print_foreign_link "$1" || printf '\0\0\0'; }

# find_foreign_source PATTERN: the same for a pull. A link at the end is copied, not followed.
find_foreign_source() {
    local IFS='' path
    for path in $1; do
        print_foreign_link "${path%/*}" && return
    done
    printf '\0\0\0'
}
