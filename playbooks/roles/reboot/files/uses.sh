# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
# Who or what uses this node: the one test for reboots, the reboot window, sleep and the node page. Changes nothing.
# Needs gpus.sh.
#
# `list_uses [STATE_DIRECTORY]` prints a line `KIND USER TEXT` for each use; USER is `-` for nobody in particular. The kinds are
#   terminal desktop tunnel process gpu job backlog result inhibitor
#   unknown   running work may be hidden, so the node is not free
#   unseen    job files that only root can read. Neither sleep nor a reboot removes them

list_uses() (
    LC_ALL=C
    export LC_ALL
    [ -r /proc/1/stat ] || echo 'unknown - cannot see the processes of other users without root'
    print_evidence "${1-}" | judge_evidence || echo 'unknown - cannot list the processes'
    ! timeout 10 systemd-inhibit --list --no-legend | grep -qE '(sleep|shutdown).* block(-weak)? *$' ||
        echo 'inhibitor - a program inhibits sleep or shutdown'
) 2>/dev/null

search_processes() { # file in each process's directory, then arguments of grep. Reading blocks on a stuck process
    local file="$1"
    shift
    printf '%s\n' [0-9]*/"$file" | xargs timeout 10 grep -asH "$@"
}

print_evidence() { # grep names the process on each line, so that no process can describe another
    local path
    cd /proc/ || return
    search_processes stat ''
    search_processes status '^Uid:'
    search_processes loginuid ''
    search_processes cgroup -e '^0::' -e ':name=systemd:'
    search_processes cmdline -m 16 '' | tr '\000' ' ' | cut -b -400
    grep -sH -e ^USER= -e ^CLASS= -e ^TYPE= -e ^STATE= /run/systemd/sessions/*[0-9] | sed 's|.*/|session |; s/[:=]/ /g'
    grep -s '^UID_MIN' /etc/login.defs
    for path in /run/systemd/transient/*.service /run/user/*/systemd/transient/*.service; do
        case ${path##*/} in *[!A-Za-z0-9@._\\-]*) ;; *) printf 'transient %s\n' "${path##*/}" ;; esac
    done
    list_gpu_processes | sed 's/^/gpu /'
    for path in "${GRIDTUI_CLAIMS:-/dev/shm/gridtui}"/*,* /tmp/gridtui/*,*; do # see jobs/runner/claims.sh
        case ${path##*/} in *[!A-Za-z0-9,._+-]*) ;; *) [ -s "$path" ] || echo "claim ${path##*/}" ;; esac
    done
    list_state_directories "$1" | awk '!seen[$2]++' | while read -r user path; do list_job_files "$user" "$path/gridtui/jobs"; done
    echo complete
}

list_gpu_processes() {
    local uses
    uses=$(list_gpu_uses)
    printf '%s\n' "$uses" | sed -n 's/^[0-9]* \([0-9]\)/\1/p; s/^\([0-9]*\) used$/used \1/p'
    case $uses in *'nvidia failed'*) ;; *) return 0 ;; esac
    # After an update of the driver, nvidia-smi fails while CUDA programs go on.
    [ -e /dev/nvidia-uvm ] || return 0
    if [ "$(id -u)" = 0 ]; then search_processes maps -l nvidia-uvm | cut -d / -f 1; else echo hidden; fi
}

list_state_directories() { # that of the login. Prints USER DIRECTORY
    awk -F : '$7 !~ /(nologin|false|sync|halt|shutdown)$/ { print $1, $6 "/.local/state" }' /etc/passwd
    stat -c '%U %n.local/state' /home/*/ | grep -v lost+found # accounts from LDAP
    [ -z "$1" ] || echo "${SUDO_USER:-$(id -un)} $1"
}

list_job_files() { # user, directory; see jobs/runner/__init__.py
    local user="$1" jobs="$2" path="$2" host boot pid born its_boot
    until [ -e "$path" ] || [ "$path" = "${path%/*}" ]; do path=${path%/*}; done
    # What root cannot enter is on a file server, and does not depend on this node.
    [ -x "$path/" ] || [ "$(id -u)" = 0 ] || echo "unseen $user"
    [ "$path" = "$jobs" ] || return 0
    read -r host </proc/sys/kernel/hostname
    read -r boot </proc/sys/kernel/random/boot_id
    for path in "$jobs"/backlog/*@"$host"/*,*; do [ ! -e "$path" ] || echo "backlog $user"; done
    for path in "$jobs"/spool/*; do
        if [ ! -f "$path/keeper" ] || [ -L "$path/keeper" ] || [ -e "$path/forgotten" ]; then continue; fi
        read -r pid born _ its_boot _ <"$path/keeper" || continue
        if [ -e "$path/ended" ]; then
            set -- "$jobs/run/"*@"$its_boot" # with a shared home, it may be another node's
            if [ ! -e "$1" ] || [ -e "$jobs/run/$host@$its_boot" ]; then echo "result $user"; fi
        elif [ "$its_boot" = "$boot" ]; then
            printf 'claim ,,%s,%s,%s,,,\n' "$user" "$pid" "$born"
        fi
    done
}

judge_evidence() {
    awk -v self=$$ '
    BEGIN {
        first_uid = 1000
        # Command lines of gridtui and Ansible. What they have started is theirs too, until it detaches.
        OURS = "(^|exec )/bin/sh -c .?(echo gridtui-begins|IFS= read -r s; eval|q=..cat.; eval|exec </dev/null)|printf %b ..1....? gridtui "
        OURS = OURS "|sh -s gridtui-logs|/gridtui/jobs/runner-|gridtui-worker|LC_GRIDTUI_RUN=|/AnsiballZ_|echo BECOME-SUCCESS-"
        OURS = OURS "|sh -c .*python.* && sleep 0.? *$|^[^ ]*mitogen:"
        # Queries and custom checks of a monitor, and lists of updates. Their apt or dnf installs nothing.
        QUERIES = "^/bin/sh -s (-- )?gridtui-(query|reboot|users|updates (count|list|plan|wait))( |$)"
        OURS = OURS "|" QUERIES
        EXEC_SUDO = "^sudo .*sudo-runs-.*exec ..1. -c " # the command of a person, although gridtui has started it
        PLUMBING = "^(systemd|.sd-pam.|sshd.*|dropbear|login|sudo|systemctl|a?getty|(ssh|gpg)-agent|dirmngr|keyboxd|scdaemon|gnome-keyring-d"
        PLUMBING = PLUMBING "|dbus-.*|pulseaudio|pipewire.*|wireplumber|gvfs.*|at-spi.*|dconf-service"
        # Any command of rootless podman leaves one of these behind. A container has a conmon, which counts.
        PLUMBING = PLUMBING "|catatonit|podman pause)$"
    }
    match($0, "^[0-9]+/[a-z]+:") {
        split(substr($0, 1, RLENGTH - 1), part, "/")
        pid = part[1]; text = substr($0, RLENGTH + 1)
        if (part[2] == "stat") stat[pid] = stat[pid] text
        else if (part[2] == "cmdline") command[pid] = command[pid] text " "
        else if (part[2] == "status") uid[pid] = $2 ""
        else if (part[2] == "loginuid") has_login[pid] = text != "4294967295"
        else if (sub(/^[^:]*:[^:]*:/, "", text) && length(text) > length(cgroup[pid])) cgroup[pid] = text # v1 or v2
        next
    }
    $1 == "session" { sessions[$2]; session[$2, $3] = $4 }
    $1 == "UID_MIN" { first_uid = $2 + 0 }
    $1 == "transient" { transient[$2] }
    $1 == "gpu" && $2 ~ /^[0-9]+$/ { on_gpu[$2] }
    $1 == "gpu" && $2 == "used" { add("gpu - a GPU is in use, by its load or memory: number", $3) }
    $0 == "gpu hidden" { print "unknown - cannot see GPU programs without root, because nvidia-smi fails" }
    $1 == "claim" && split($2, part, ",") == 8 && !((part[4], part[5]) in claim) { claim[part[4], part[5]] = part[3] }
    $1 == "backlog" || $1 == "result" { count[$1 " " $2]++ }
    $1 == "unseen" { add("unseen - only root can see the job results of", $2) }
    $1 == "complete" { is_complete = 1 }

    function add(line, item) {
        if (listed[line, item]++) return
        if (++size[line] <= 4) items[line] = items[line] (size[line] > 1 ? ", " : " ") item
    }
    function find_user(id,    query, entry) {
        if (!(id in users)) {
            query = "getent passwd " id; entry = id
            query | getline entry; close(query)
            sub(/:.*/, "", entry); gsub(/ /, "_", entry); users[id] = entry
        }
        return users[id]
    }
    function find_above(pid, marked,    depth) { # the process or its nearest ancestor among the marked ones
        for (depth = 0; depth < 200 && (pid in parent); depth++) { if (pid in marked) return pid; pid = parent[pid] }
        return 0
    }
    function is_work(pid,    path, unit, id, class, is_person) {
        path = cgroup[pid]; id = uid[pid] + 0
        if (top != "" && index(path, top) == 1) path = "/" substr(path, length(top) + 1)
        unit = path; sub(".*/", "", unit)
        is_person = id >= first_uid && (id < 60578 || id > 65535) # without greeters, dynamic users and nobody
        if (name[pid] ~ PLUMBING || unit ~ /^gridtui-(holder-|[0-9a-f]+[.])/ || find_above(pid, ours)) return 0
        if (unit ~ /^session-.*scope$/) {
            class = session[substr(unit, 9, length(unit) - 14), "CLASS"]
            return class != "greeter" && (is_person || class !~ /^background/)
        }
        if (path !~ /user@/ && path ~ "/(docker[-/]|libpod|kubepods|lxc|machine[.]slice)") return 0
        if ((pid in terminal) || find_above(pid, logins) || unit ~ /^sshd?[.@]/) return 1
        if (path ~ /user@/ && id && !is_person) return 0
        if ((unit in transient) || unit ~ /^run-/) return 1
        # A service starts again at boot, but not what a service of root runs for people: cron, at, JupyterHub.
        if (unit ~ /[.]service$/) return is_person && (cgroup[pid] in has_root)
        return is_person || has_login[pid]
    }

    END {
        top = cgroup[1]; sub(/init[.]scope$/, "", top)
        for (pid in stat) {
            if (!(pid in uid) || !match(stat[pid], /[(].*[)]/)) continue
            text = substr(stat[pid], RSTART + 1, RLENGTH - 2); gsub(/[^ -~]/, "?", text)
            split(substr(stat[pid], RSTART + RLENGTH), field, " ") # proc_pid_stat(5), from the state on
            if (field[1] == "Z") continue
            name[pid] = text; parent[pid] = field[2]; ticks[pid] = field[12] + field[13]; processes++
            if (int(field[5] / 256) % 4096 == 136) terminal[pid] = "pts/" (field[5] % 256 + int(field[5] / 1048576) * 256)
            if (pid == self || (command[pid] ~ OURS && command[pid] !~ EXEC_SUDO)) ours[pid]
            if (text ~ /^(sshd.*|dropbear|login)$/ && pid != 1) logins[pid]
            if (uid[pid] == "0") has_root[cgroup[pid]]
            if ((pid, field[20]) in claim) count["job " claim[pid, field[20]]]++
            if (uid[pid] == "0" && (text ~ /^(dpkg|apt|apt-get|dnf5?|dnf-automatic|yum|rpm|zypper|pacman)$/ || command[pid] ~ "bin/unattended-upgrades? "))
                managers[pid]
            if (command[pid] ~ QUERIES) queries[pid]
            if (text ~ /^(slurmstepd|condor_starter)$/ && command[pid] !~ /infinity/) add("job - a scheduler has jobs:", text)
        }
        for (pid in managers) if (!find_above(pid, queries)) add("inhibitor - a package manager is running:", name[pid])
        for (pid in ours) our_logins[uid[find_above(pid, logins)]]
        for (pid in name) {
            # A connection that has never run a command forwards ports. Ours do that on a gateway.
            if (command[pid] ~ /^sshd[a-z-]*: [^ @[]+ *$/ && !(uid[pid] in our_logins)) tunnels[find_user(uid[pid])]
            if (is_work(pid)) { work[pid]; has_work = 1 }
        }
        if (has_work) system("sleep 1") # any login runs brief commands, also ours
        for (pid in work) {
            file = "/proc/" pid "/stat"
            if ((getline text < file) > 0) {
                user = owner[pid] = find_user(uid[pid])
                if (!(user in busiest) || ticks[pid] > ticks[busiest[user]]) busiest[user] = pid
            }
            close(file)
        }
        for (user in busiest) add("process " user " runs", name[busiest[user]])
        for (pid in owner) {
            add("process " owner[pid] " runs", name[pid])
            if (pid in terminal) add("terminal " owner[pid] " has a terminal:", terminal[pid])
        }
        for (pid in on_gpu) {
            if (!(pid in name)) add("gpu - a program uses a GPU: process", pid)
            else add("gpu " find_user(uid[pid]) " uses a GPU:", name[pid])
        }
        for (id in sessions)
            if (session[id, "CLASS"] ~ /^user/ && session[id, "TYPE"] ~ /x11|wayland|mir/ && session[id, "STATE"] != "closing")
                print "desktop", session[id, "USER"], "has a desktop"
        for (user in tunnels) print "tunnel", user, "has an SSH tunnel"
        for (line in items) print line items[line] (size[line] > 4 ? " and " (size[line] - 4) " more" : "")
        for (line in count) {
            text = line ~ /^job/ ? "running job" : line ~ /^backlog/ ? "waiting job" : "unfetched job result"
            print line, "has", count[line], text (count[line] > 1 ? "s" : "")
        }
        exit !(is_complete && processes)
    }'
}
