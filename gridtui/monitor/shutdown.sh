# shellcheck shell=sh disable=SC3043
# Print how the node's previous boot ended: `clean`, `unclean`, or nothing if there is no evidence.
# It is not called clean if a boot that gridtui has never seen may hide a crash.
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

# Print `clean` or `unclean` according to wtmp(5), or at most an empty line if it cannot tell.
# Every login can read wtmp, and the order of its records does not depend on the clock.
# utmpdump prints one record per line, beginning with its type: [1] is a run level, [2] a boot, and [7] a login.
read_wtmp() {
    local current_boot file
    # The only boot in /run/utmp is the current one, and wtmp has the same line for it.
    current_boot=$(utmpdump /run/utmp | grep '^\[2\]') || return

    for file in /var/log/wtmp.1 /var/log/wtmp; do
        timeout 2 utmpdump "$file"
    done | awk -v current_boot="$current_boot" '
        # A boot matches the first two rules. This one comes first, so `state` still tells how the previous boot ended.
        # Each boot overwrites the answer. So only the last boot counts, and only if it is the current one.
        /^\[2\]/ {
            answer = ($0 == current_boot) ? state : ""
        }
        # After a boot or a login, the system is running. If the records end there, it has crashed.
        /^\[[27]\]/ {
            state = "unclean"
        }
        /^\[1\].*\[shutdown\]/ {
            state = "clean"
        }
        END {
            print answer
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

# Print `clean` or `unclean` according to the journal, or nothing if it cannot tell.
# A shutdown was clean if systemd has stopped sysinit.target. That happens after all ordinary services have stopped, but
# before the journal leaves a separate /var.
read_journal() {
    local current_boot booted_at boots_since previous_boot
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
    # This is the id of the boot before this one (-b -1), from its last entry.
    # grep fails, and we give up, if journalctl finds no such boot or selects the current one.
    previous_boot=$(list_journal_field _BOOT_ID -b -1 -n 1 | grep -v "$current_boot") || return

    # Look at the last job of sysinit.target in the previous boot.
    case $(list_journal_field JOB_TYPE _BOOT_ID="$previous_boot" UNIT=sysinit.target) in
        *stop) echo clean ;;
        *start) echo unclean ;;
    esac
}

# Like read_journal, for a container. All its boots may have the boot id of the host, so that cannot tell them apart.
# Instead, join the jobs of sysinit.target into one word, such as `startstopstart`. The last `start` is the current
# boot, and the job before it tells how the previous boot ended.
read_container_journal() {
    case $(list_journal_field JOB_TYPE UNIT=sysinit.target | tr -d '\n') in
        *stopstart) echo clean ;;
        *startstart) echo unclean ;;
    esac
}

# Print `clean` or `unclean` according to wtmpdb, the SQLite successor of wtmp, or nothing if it cannot tell.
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
'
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

# Print when the previous boot began, in seconds since the epoch, with one line each for wtmp and the journal.
# A source that cannot tell prints nothing.
find_previous_boot() {
    local file recorded_at
    # A record ends with its time in brackets. awk prints that of the last boot but one.
    recorded_at=$(for file in /var/log/wtmp.1 /var/log/wtmp; do
        timeout 2 utmpdump "$file"
    done | awk -F '[][]' '/^\[2\]/ { previous = last; last = $(NF - 1) } END { print previous }')
    if [ -n "$recorded_at" ]; then
        date -d "$recorded_at" +%s
    fi

    list_journal_field __REALTIME_TIMESTAMP UNIT=sysinit.target JOB_TYPE=start -n 2 |
        awk 'NR == 1 { previous = $0 } NR == 2 { print substr(previous, 1, length(previous) - 6) }'
}

# Succeed if the previous boot began after gridtui saw the last one that it knows. That one may then have crashed.
#   $1  how many seconds ago it was seen
has_unseen_boot() {
    local seen_at booted_at
    seen_at=$(($(date +%s) - $1 + 1))
    for booted_at in $(find_previous_boot); do
        if [ "$booted_at" -gt "$seen_at" ]; then
            return 0
        fi
    done
    return 1
}

if has_lasting_logs; then
    answer=$(print_first_answer "$1")
    if [ "$answer" = clean ] && [ -n "$2" ] && has_unseen_boot "$2"; then
        answer=''
    fi
    echo "$answer"
fi
