# A part of the script of `gridtui users`: the authorized keys. records.sh explains the terms.
#
# `key_reader` has the text of key_reader.sh, which explains the term "task". These records stay on the node:
#   task:SERVER:MOUNT_POINT:TASK   the first two are empty for a local file system
#   dead:SERVER                    a file server that does not answer
#   retry:TASK                     root could not read this file, as on NFS
#   key_line:NAME:LINE             a line of a file with keys
#   parsed_key:NAME:LIMIT:KEY:COMMENT   KEY is the type and the key itself. LIMIT is as in `key_limit`, or empty
# shellcheck disable=SC2016,SC2154,SC3043

MAX_TIMEOUTS=3

# Print a task for each file from which sshd reads an account's keys. Without root, the usual file is assumed.
# A file that the automounter would have to mount is `hidden`.
list_key_tasks() {
    read_records '
        function read_mounts(    line, fields, path) {
            while ((getline line < "/proc/self/mounts") > 0) {
                split(line, fields, " ")
                path = fields[2]
                gsub(/\\040/, " ", path)
                types[path] = fields[3]
                # A source is like `server:/export`, `[::1]:/export` or `//server/share`.
                servers[path] = fields[1]
                sub(/:\/.*/, "", servers[path])
                gsub(/:/, ".", servers[path])
            }
        }
        function find_mount(path) {
            while (path != "" && !(path in types)) sub(/\/[^\/]*$/, "", path)
            return path
        }
        # See TOKENS in sshd_config(5). A relative path starts at the home.
        function expand(pattern, name,    path, position, token) {
            while ((position = index(pattern, "%")) > 0) {
                token = substr(pattern, position + 1, 1)
                path = path substr(pattern, 1, position - 1)
                if (token == "h") path = path homes[name]
                else if (token == "u") path = path name
                else if (token == "U") path = path uids[name]
                else path = path token
                pattern = substr(pattern, position + 2)
            }
            path = path pattern
            if (path !~ /^\//) path = homes[name] "/" path
            return path ~ /^\// ? path : "/" path
        }
        function print_task(name, file,    mount, is_remote) {
            mount = find_mount(file)
            is_remote = mount != "" && types[mount] ~ /^(nfs|cifs|smb|ceph|fuse|lustre|gpfs|beegfs|afs)/
            if (mount != "" && types[mount] == "autofs") print "hidden", name, "unmounted"
            else if (is_remote) print "task", servers[mount], mount, name, uids[name], gids[name], homes[name], file
            else print "task", "", "", name, uids[name], gids[name], homes[name], file
        }

        $1 == "account" {
            names[++name_count] = $2
            uids[$2] = $3
            gids[$2] = $4
            homes[$2] = $7
        }
        $1 == "representatives" { representatives[$2] = $3 }
        $1 == "sshd" && $3 == "authorizedkeysfile" { settings[$2] = rest(3) }
        END {
            read_mounts()
            for (n = 1; n <= name_count; n++) {
                name = names[n]
                setting = settings[representatives[name]]
                count = split(setting == "" ? ".ssh/authorized_keys" : setting, patterns, " ")
                for (i = 1; i <= count; i++) {
                    if (patterns[i] ~ /[*?[]/) print "hidden", name, "unreadable"
                    else if (patterns[i] != "none") print_task(name, expand(patterns[i], name))
                }
            }
        }'
}

# Ask each file server that has keys, once. No cache can answer `stat -f`.
list_dead_servers() {
    local server mount_point
    read_records '$1 == "task" && $2 != "" && !seen[$2]++ { print $2, $3 }' | while IFS=: read -r server mount_point; do
        timeout 3 stat -f "$mount_point" >/dev/null
        [ $? != "$TIMED_OUT" ] || printf 'dead:%s\n' "$server"
    done
}

# give_up_tasks REASON TASK...
give_up_tasks() {
    local reason="$1" task
    shift
    for task in "$@"; do
        printf 'hidden:%s:%s\n' "${task%%:*}" "$reason"
    done
}

# read_key_batch TASK...
# Read the files of many users. Reads `mode`, and updates `timeouts`.
read_key_batch() {
    local answer
    if [ "$timeouts" -lt $MAX_TIMEOUTS ]; then
        answer=$(timeout 15 sh -c "$key_reader" gridtui-users "$mode" "$@")
        if [ $? != "$TIMED_OUT" ]; then
            printf '%s\n' "$answer"
            return 0
        fi
        timeouts=$((timeouts + 1))
    fi
    printf 'retry:%s\n' "$@"
}

read_key_files() {
    local mode=user timeouts=0
    [ -z "$is_root" ] || mode=root
    read_records '
        $1 == "task" { servers[$4] = servers[$4] "\n" $2 "\n" }
        $1 == "dead" { for (name in servers) if (index(servers[name], "\n" $2 "\n")) print "hidden", name, "dead" }'
    read_records '
        $1 == "task" { servers[++count] = $2; tasks[count] = rest(3) }
        $1 == "dead" { is_dead[$2] = 1 }
        END { for (i = 1; i <= count; i++) if (!is_dead[servers[i]]) print tasks[i] }' | run_in_batches read_key_batch
}

# read_as_user TASK...
# Read the files of one user. Reads `can_switch`, and updates `timeouts`.
read_as_user() {
    local ids="${1#*:}" gid as_user='' answer
    gid=${ids#*:}
    if [ -n "$can_switch" ]; then
        as_user="setpriv --reuid=${ids%%:*} --regid=${gid%%:*} --clear-groups"
    fi
    if [ "$timeouts" -ge $MAX_TIMEOUTS ]; then
        give_up_tasks dead "$@"
        return 0
    fi

    # shellcheck disable=SC2086 # several words
    answer=$(timeout 5 $as_user sh -c "$key_reader" gridtui-users user "$@")
    case $? in
        0) printf '%s\n' "$answer" ;;
        "$TIMED_OUT")
            timeouts=$((timeouts + 1))
            give_up_tasks dead "$@"
            ;;
        *) give_up_tasks unreadable "$@" ;;
    esac
}

# Read the remaining files as their users, as sshd does.
retry_key_files() {
    local can_switch='' timeouts=0 task
    has_record retry: || return 0
    if [ -n "$is_root" ] && setpriv --reuid=root --regid=root --clear-groups true; then
        can_switch=1
    fi
    read_records '$1 == "retry" { print rest(1) }' | {
        set --
        while IFS= read -r task; do
            if [ $# != 0 ] && [ "${1%%:*}" != "${task%%:*}" ]; then
                read_as_user "$@" </dev/null
                set --
            fi
            set -- "$@" "$task"
        done
        read_as_user "$@"
    }
}

# Split each line into its parts, and skip keys that have expired. See AUTHORIZED_KEYS FILE FORMAT in sshd(8).
parse_key_lines() {
    read_records '
        # The options end at the first blank that is not between quotes.
        function measure_options(line,    i, character, is_quoted) {
            if (line ~ /^[^ \t"]+[ \t]+AAAA/) return 0 # the first word is the type
            for (i = 1; i <= length(line); i++) {
                character = substr(line, i, 1)
                if (substr(line, i, 2) == "\\\"") i++
                else if (character == "\"") is_quoted = !is_quoted
                else if (!is_quoted && (character == " " || character == "\t")) break
            }
            return i
        }
        # The digits may lack the time of day, so they are compared as text.
        function has_expired(options) {
            if (!match(options, /expiry-time="[0-9]+/)) return 0
            return substr(options, RSTART + 13, RLENGTH - 13) < (local_time "")
        }
        function find_limit(options) {
            gsub(/\\"/, "", options)
            gsub(/"[^"]*"|[ \t]/, "", options)
            options = "," tolower(options) ","
            if (options ~ /,cert-authority,/) return "authority"
            if (options ~ /,command=/) return "command"
            if (options ~ /,from=/) return "address"
            return options ~ /,(restrict|no-pty),/ && options !~ /,pty,/ ? "terminal" : ""
        }
        $1 == "key_line" {
            line = rest(2)
            gsub(/^[ \t]+|\r$/, "", line)
            size = measure_options(line)
            if (line ~ /^#/ || has_expired(substr(line, 1, size))) next
            limit = find_limit(substr(line, 1, size))
            line = substr(line, size + 1)
            if (!match(line, /^[ \t]*[^ \t:]+[ \t]+AAAA[^ \t:]*[ \t]*/)) next
            print "parsed_key", $2, limit, substr(line, 1, RLENGTH), substr(line, RLENGTH + 1, 400)
        }' local_time="$(unset TZ && date +%Y%m%d%H%M%S)"
}

# Let one run of ssh-keygen check all keys. Each has its number as the comment, so the answers are like
# `256 SHA256:abc 17 (ED25519)`.
list_fingerprints() {
    read_records '$1 == "parsed_key" { print $4 " " (++count) }' | ssh-keygen -lf - | sed 's/^/fingerprint:/'
}

# Print the records `key` and `key_limit`.
describe_keys() {
    if ! command -v ssh-keygen >/dev/null; then
        read_records '$1 == "parsed_key" { print "hidden", $2, "unreadable" }'
    fi
    read_records '
        # The file is a list of keys, or a binary KRL, which is not read. See RevokedKeys in sshd_config(5).
        function read_revoked_keys(file,    status, line) {
            is_read[file] = 1
            while ((status = (getline line < file)) > 0 && line !~ /^SSHKRL/) {
                if (line ~ /^[ \t]*#/ || !match(line, /AAAA[^ \t\r]*/)) continue
                is_revoked[file, substr(line, RSTART, RLENGTH)] = 1
            }
            is_opaque[file] = status != 0
        }
        function judge_key(number, bits, type,    representative, file) {
            representative = representatives[names[number]]
            if (type == "(RSA)" && bits + 0 < settings[representative, "requiredrsasize"] + 0) return "refused"
            if (type == "(DSA)" && !(representative in takes_dsa)) return "refused"
            file = settings[representative, "revokedkeys"]
            if (file == "" || file == "none") return limits[number]
            if (!(file in is_read)) read_revoked_keys(file)
            if ((file, texts[number]) in is_revoked) return "refused"
            return is_opaque[file] ? "revocable" : limits[number]
        }

        $1 == "representatives" { representatives[$2] = $3 }
        $1 == "sshd" { settings[$2, $3] = rest(3) }
        $1 == "sshd" && $3 ~ /^pubkeyaccepted/ { takes_dsa[$2] = 1 }
        $1 == "parsed_key" {
            names[++count] = $2
            limits[count] = $3
            split($4, words, " ")
            texts[count] = words[2]
            comments[count] = rest(4)
        }
        $1 == "fingerprint" && split(rest(1), words, " ") == 4 {
            number = words[3]
            print "key", names[number], words[1] " " words[2] " " comments[number] " " words[4]
            limit = judge_key(number, words[1], words[4])
            if (limit != "") print "key_limit", names[number], limit
        }'
}
