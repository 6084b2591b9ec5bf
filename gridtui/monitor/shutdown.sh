# shellcheck shell=sh disable=SC3043
# Print how the previous boot ended: `clean`, `unclean`, or nothing without evidence. $1 is `sudo -n` if that may be tried.
# A source counts only if it has recorded the current boot: otherwise its last shutdown may be years old.
LC_ALL=C SYSTEMD_COLORS=0 sudo=''
export LC_ALL SYSTEMD_COLORS

# Every login can read wtmp(5), and the order of its records does not depend on the clock.
read_wtmp() {
    local current file
    current=$(utmpdump /run/utmp | grep '^\[2\]') || return
    for file in /var/log/wtmp.1 /var/log/wtmp; do timeout 2 utmpdump "$file"; done | awk -v current="$current" '
        /^\[2\]/ { answer = $0 == current ? state : "" }
        /^\[[27]\]/ { state = "unclean" } # a boot or a login
        /^\[1\].*\[shutdown\]/ { state = "clean" }
        END { print answer }'
}

# list_field FIELD OPTION...: from systemd's own entries on the disk. A user's partial journal has none.
list_field() {
    local field="$1"
    shift
    # shellcheck disable=SC2086
    timeout 3 $sudo journalctl -q -D /var/log/journal -o export --output-fields=JOB_TYPE _PID=1 "$@" | sed -n "s/^$field=//p"
}

# sysinit.target stops after all ordinary services, but before the journal leaves a separate /var.
read_journal() {
    local boot start
    boot=$(tr -d - </proc/sys/kernel/random/boot_id)
    start=$(list_field __REALTIME_TIMESTAMP _BOOT_ID="$boot" | sed 's/......$//;q')
    [ "$start" ] || return
    if systemd-detect-virt -qc; then # its boots may share the id of the host
        case $(list_field JOB_TYPE UNIT=sysinit.target | tr -d '\n') in
        *stopstart) echo clean ;;
        *startstart) echo unclean ;;
        esac
        return
    fi
    # On a board without a clock, boots overlap in time, and `-b -1` may select the wrong one.
    [ "$(list_field _BOOT_ID --since="@$start" | uniq)" = "$boot" ] || return
    boot=$(list_field _BOOT_ID -b -1 -n 1 | grep -v "$boot") || return
    case $(list_field JOB_TYPE _BOOT_ID="$boot" UNIT=sysinit.target) in
    *stop) echo clean ;;
    *start) echo unclean ;;
    esac
}

# Not `wtmpdb last`, which sorts by the clock. A shutdown closes the open boot with the latest time, so only that one is evidence.
read_wtmpdb() {
    systemctl -q is-active wtmpdb-update-boot.service && timeout 3 python3 -Ic '
import os, sqlite3
path = next(filter(os.path.exists, ["/var/log/wtmp.db", "/var/lib/wtmpdb/wtmp.db"]))
database = sqlite3.connect(f"file:{path}?mode=ro", uri=True)
*older, (start, end), current = database.execute("SELECT Login, Logout FROM wtmp WHERE Type = 1 ORDER BY ID")
if not current[1] and (end or all(login < start for login, _ in older)):
    print("clean" if end else "unclean")'
}

# Logs in memory lose their end, even if log2ram saves them from time to time.
case $(findmnt -no FSTYPE,SOURCE -T /var/log) in
*tmpfs* | *zram*) exit ;;
*overlay*) systemd-detect-virt -qc || exit ;;
esac
read_wtmp | grep . || read_journal | grep . || read_wtmpdb | grep . || { sudo=$1 && [ "$sudo" ] && read_journal; }
