# Read-only questions before a push. The controller appends the calls. Each answer ends with a NUL.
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
