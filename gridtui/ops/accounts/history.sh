# A part of the script of `gridtui users`: who has logged in, and when. records.sh explains the terms.
# shellcheck disable=SC2016

# `last`, `lastlog` and `who` begin each line with a name, which may have spaces. A terminal or padding follows it.
AWK_FIND_NAME='
    function find_name() {
        if (match($0, /  | (pts\/[0-9]|tty[A-Z]*[0-9]|seat[0-9]|:[0-9]|sshd? |console )/)) {
            return substr($0, 1, RSTART - 1)
        }
        return $1
    }'

# Print `login:NAME:TIME` for each user's latest login, from each of three records.
list_past_logins() {
    # `last` prints the newest login first, as `NAME TERMINAL HOST 2026-03-04T12:00:00+00:00 ...`.
    timeout 10 last -w --time-format iso | awk "$AWK_FIND_NAME"'
        /^(reboot|shutdown|soft-reboot) +system | begins [^ ]+$/ { next }
        { name = find_name() }
        !seen[name]++ && match($0, /[0-9]+-[0-9]+-[0-9]+T[0-9:]+/) {
            print "login:" name ":" substr($0, RSTART, RLENGTH)
        }'

    # A line of lastlog ends like `Mar 4 12:00:00 +0000 2026`, which becomes 2026-Mar-4T12:00:00.
    { timeout 5 lastlog || timeout 5 lastlog2; } | awk "$AWK_FIND_NAME"'
        NR > 1 && $NF ~ /^[0-9]+$/ { print "login:" find_name() ":" $NF "-" $(NF - 4) "-" $(NF - 3) "T" $(NF - 2) }'

    # Only the journal knows logins without a terminal, such as an editor's.
    # Its lines read `TIME HOST sshd[PID]: Accepted publickey for NAME from ADDRESS port ...`.
    timeout 10 journalctl -q -r -o short-iso _UID=0 SYSLOG_IDENTIFIER=sshd SYSLOG_IDENTIFIER=sshd-session | awk '
        # sshd doubles a backslash, and writes each byte that is not ASCII as a backslash and three octal digits.
        function decode(text,    result, position, code) {
            while ((position = index(text, "\\")) > 0) {
                result = result substr(text, 1, position - 1)
                text = substr(text, position + 1)
                if (text ~ /^[0-3][0-7][0-7]/) {
                    code = 64 * substr(text, 1, 1) + 8 * substr(text, 2, 1) + substr(text, 3, 1)
                    result = result sprintf("%c", code)
                    text = substr(text, 4)
                } else {
                    result = result "\\"
                    sub(/^\\/, "", text)
                }
            }
            return result text
        }
        $4 == "Accepted" && $6 == "for" {
            name = substr($0, index($0, " for ") + 5)
            sub(/ from [^ ]+ port .*/, "", name)
            if (!seen[name]++) print "login:" decode(name) ":" substr($1, 1, 19)
        }'
}

# Print `login:NAME:now` for each user who has a terminal, or an open session of systemd.
list_current_logins() {
    timeout 5 who | awk "$AWK_FIND_NAME"'{ print "login:" find_name() ":now" }'
    # Each session has a file with a line `USER=NAME`. -L lists the files of the sessions that are not closing, and that
    # are neither a service manager nor a background job. New releases of systemd quote an unusual name.
    grep -L -e ^STATE=closing -e ^CLASS=manager -e ^CLASS=background /run/systemd/sessions/*[0-9] |
        xargs -r sed -n '/^USER=".*"$/ { s/^USER="\(.*\)"$/USER=\1/; s/\\\(.\)/\1/g; }; s/^USER=\(.*\)/login:\1:now/p'
}
