# shellcheck shell=sh disable=SC3043
# Print how the node's boots have ended since gridtui last saw it, with one line each: `clean`, `unclean` or `unknown`.
# The previous boot always counts. Print nothing if there is no evidence about it.
#
# shutdown.py runs this on a node after it has rebooted, and reads only the output. It removes comment lines and
# indentation first, so no quoted program below may depend on its indentation.
#
# Arguments:
#   $1  `sudo -n` if that may be tried, and otherwise empty
#   $2  how many seconds ago gridtui has seen the last boot that it knows, or empty
#
# Three sources are asked in turn. Each one counts only if it has recorded the current boot. Otherwise it may be out of
# use, and its last shutdown may be years old.

export LC_ALL=C
export SYSTEMD_COLORS=0

# The command through which journalctl runs. It is empty except in the last attempt.
sudo=''

# When gridtui last saw the node, by the node's clock. Each boot that began later is new.
seen_at=$(($(date +%s) - ${2:-0} + 1))

# Print the ends according to wtmp(5), or nothing if it cannot tell.
# Every login can read wtmp, and the order of its records does not depend on the clock.
# utmpdump prints one record per line, beginning with its type: [1] is a run level, [2] a boot, and [7] a login.
# A record ends with its time in brackets, which sorts as text.
read_wtmp() {
    local current_boot file seen_text
    # The only boot in /run/utmp is the current one, and wtmp has the same line for it.
    current_boot=$(utmpdump /run/utmp | grep '^\[2\]') || return
    seen_text=$(date -u -d "@$seen_at" +%Y-%m-%dT%H:%M:%S)

    for file in /var/log/wtmp.1 /var/log/wtmp; do
        timeout 2 utmpdump "$file"
    done | awk -F '[][]' -v current_boot="$current_boot" -v seen_text="$seen_text" '
        BEGIN {
            state = "unknown"
        }
        # Return the second of the day in a time such as 2027-01-04T10:06:53,837757+00:00.
        function read_second(time) {
            return substr(time, 12, 2) * 3600 + substr(time, 15, 2) * 60 + substr(time, 18, 2)
        }
        # sshd may still open a session just after the shutdown was recorded. No machine has booted by then.
        /^\[7\]/ && state == "clean" && $(NF - 1) ~ /^[0-9]/ {
            seconds_late = (read_second($(NF - 1)) - shutdown_second + 86400) % 86400
            if (seconds_late <= 10) next
        }
        # A boot matches the next rule too. This one comes first, so `state` still tells how the previous boot ended.
        /^\[2\]/ {
            is_current = ($0 == current_boot)
            time = $(NF - 1)
            is_new = is_current || (time ~ /^[0-9]/ && time > seen_text)
            # An old boot empties the list, so only the new boots at the end of the file stay.
            ends = is_new ? ends state "\n" : ""
            last_end = state
        }
        # After a boot or a login, the system is running. If the records end there, it has crashed.
        /^\[[27]\]/ {
            state = "unclean"
        }
        /^\[1\].*\[shutdown\]/ {
            state = "clean"
            shutdown_second = read_second($(NF - 1))
        }
        END {
            if (is_current && last_end != "unknown") printf "%s", ends
        }'
}

# Print one field of some journal entries, one value per line, oldest first.
# Only the entries of systemd itself (process 1) on the disk are read. The partial journal that an ordinary user sees
# has none of them. Uses the global $sudo.
#   $1   the name of the field
#   $2…  options and matches for journalctl, which select the entries
list_journal_field() {
    local field="$1"
    shift
    # The format `export` has lines `FIELD=value`. It always includes the time and the boot id. The only other field
    # that callers need is JOB_TYPE, which is `start` or `stop` in an entry about a unit.
    # shellcheck disable=SC2086 # $sudo is two words or none
    timeout 3 $sudo journalctl -q -D /var/log/journal -o export --output-fields=JOB_TYPE _PID=1 "$@" |
        sed -n "s/^$field=//p"
}

# Print the ends according to the journal, or nothing if it cannot tell.
# A shutdown was clean if systemd has stopped sysinit.target. That happens after all ordinary services have stopped, but
# before the journal leaves a separate /var.
read_journal() {
    local current_boot booted_at boots_since new_boots age
    current_boot=$(tr -d - </proc/sys/kernel/random/boot_id)
    # The time of this boot's first entry. sed keeps only the first line, and cuts six digits to turn µs into seconds.
    booted_at=$(list_journal_field __REALTIME_TIMESTAMP _BOOT_ID="$current_boot" | sed 's/......$//;q')
    [ -n "$booted_at" ] || return

    # This succeeds in a container.
    if systemd-detect-virt -qc; then
        read_container_journal
        return
    fi

    # On a board without a clock, boots overlap in time, and `-b -1` may select the wrong one. So give up if another
    # boot has entries that seem newer than the start of this one.
    boots_since=$(list_journal_field _BOOT_ID --since="@$booted_at" | uniq)
    [ "$boots_since" = "$current_boot" ] || return
    print_boot_end 1 "$current_boot" || return

    # Count ids, because an initial RAM disk with systemd starts sysinit.target too.
    new_boots=$(list_new_starts | uniq | wc -l)
    for age in $(seq 2 "$new_boots"); do
        print_boot_end "$age" "$current_boot" || echo unknown
    done
}

# Print the boot id for each start of sysinit.target since gridtui saw the node.
list_new_starts() {
    list_journal_field _BOOT_ID UNIT=sysinit.target JOB_TYPE=start --since="@$seen_at"
}

# Print how one boot has ended according to the journal, or fail.
#   $1  1 for the previous boot, 2 for the one before that, and so on
#   $2  the id of the current boot
print_boot_end() {
    local boot
    # grep fails if journalctl finds no such boot, or selects the current one.
    boot=$(list_journal_field _BOOT_ID -b "-$1" -n 1 | grep -v "$2") || return

    # Look at the last job of sysinit.target in that boot.
    case $(list_journal_field JOB_TYPE _BOOT_ID="$boot" UNIT=sysinit.target) in
        *stop) echo clean ;;
        *start) echo unclean ;;
        *) return 1 ;;
    esac
}

# Like read_journal, for a container. All its boots may have the boot id of the host, so that cannot tell them apart.
# Instead, each `start` of sysinit.target is a boot, and the job before it tells how the previous boot ended.
read_container_journal() {
    local new_boots
    new_boots=$(list_new_starts | wc -l)
    if [ "$new_boots" -eq 0 ]; then
        new_boots=1
    fi
    list_journal_field JOB_TYPE UNIT=sysinit.target | awk '
        $0 == "start" && previous == "stop" { print "clean" }
        $0 == "start" && previous == "start" { print "unclean" }
        { previous = $0 }' | tail -n "$new_boots"
}

# Print the ends according to wtmpdb, the SQLite successor of wtmp, or nothing if it cannot tell.
# This does not use `wtmpdb last`, which sorts by the clock. Any error of the Python program leaves the output empty.
read_wtmpdb() {
    systemctl -q is-active wtmpdb-update-boot.service || return
    timeout 3 python3 -Ic '
import os, sqlite3, sys
paths = [path for path in ("/var/log/wtmp.db", "/var/lib/wtmpdb/wtmp.db") if os.path.exists(path)]
database = sqlite3.connect(f"file:{paths[0]}?mode=ro", uri=True)

# Type 1 is a boot. Login is its start, and Logout is its shutdown or NULL.
boots = database.execute("SELECT Login, Logout FROM wtmp WHERE Type = 1 ORDER BY ID")
*older_boots, (previous_start, previous_end), (_, last_end) = boots

# If the last boot has ended, the current one is not recorded.
if last_end: sys.exit()

# At a shutdown, wtmpdb gives an end to the open boot with the latest start. After the clock was set back, that may be
# the wrong boot. So a missing end shows a crash only if the previous boot has a later start than all older ones.
if previous_end: print("clean")
elif all(start < previous_start for start, _ in older_boots): print("unclean")
else: sys.exit()

# Each new boot before the current one has followed another shutdown.
seen_at = int(sys.argv[1]) * 1_000_000
next_starts = [start for start, _ in older_boots[1:]] + [previous_start]
earlier_ends = [end for (_, end), next_start in zip(older_boots, next_starts) if seen_at < next_start <= previous_start]
for end in earlier_ends: print("clean" if end else "unclean")
' "$seen_at"
}

# Succeed if /var/log is on a disk. Logs in memory lose their end, even if log2ram saves them from time to time.
# An overlay is normal in a container. Anywhere else, it may keep its changes in memory.
# findmnt prints the type and the device of the file system. `systemd-detect-virt -qc` succeeds in a container.
has_lasting_logs() {
    case $(findmnt -no FSTYPE,SOURCE -T /var/log) in
        *tmpfs* | *zram*) return 1 ;;
        *overlay*) systemd-detect-virt -qc ;;
        *) return 0 ;;
    esac
}

# Print the answer of the first source that has one. May set the global $sudo.
#   $1  the sudo command for a last attempt, or empty
print_first_answer() {
    local allowed_sudo="$1"
    local read_source
    for read_source in read_wtmp read_journal read_wtmpdb; do
        # grep passes an answer on, and fails if there is none.
        if "$read_source" | grep .; then
            return
        fi
    done

    # An ordinary login may not be allowed to read the system's journal, so try that again as root.
    if [ -n "$allowed_sudo" ]; then
        sudo=$allowed_sudo
        read_journal
    fi
}

if has_lasting_logs; then
    print_first_answer "$1"
fi
