# The owner's policy; docs/reference/trust.md has its format. An invalid file closes the node.
policy_role='' # owner, guest, banned, other or invalid; empty without a file
policy_cpus=0 policy_memory=0 policy_wall=0 policy_sandbox=0 policy_guests='' policy_hours='' policy_closed='' # 0 is no limit
policy_file=${GRIDTUI_POLICY:-/etc/gridtui/policy}

# Prints ROLE|MILLICORES|BYTES|SECONDS|SANDBOX|GUESTS|HOURS|WHY CLOSED. Only what mawk and busybox support.
policy_program='
function fail(text) { if (!problem) problem = "line " NR ": " text }
function trim(text) { gsub(/^[ \t]+|[ \t\r]+$/, "", text); return text }
function shown(text) { gsub(/[^ -{}~]/, "?", text); return "`" substr(text, 1, 40) "`" }
function logins(text, role,    count, names, i) {
    count = split(text, names, /[ \t,]+/)
    for (i = 1; i <= count; i++) {
        if (names[i] == "") continue
        if (names[i] !~ /^[A-Za-z0-9_][A-Za-z0-9_.@-]*$/) fail("invalid login " shown(names[i]))
        else if (names[i] in roles && roles[names[i]] != role) fail(names[i] " is listed twice")
        else roles[names[i]] = role
    }
}
function amount(text, units, example,    unit, count, parts, i) {
    text = tolower(text); gsub(/ /, "", text)
    if (text == "none") return 0
    unit = text; sub(/^[0-9]+(\.[0-9]+)?/, "", unit)
    count = split(units, parts, " ")
    for (i = 1; i < count && unit != text; i += 2)
        if (("=" unit) ~ ("^=(" parts[i] ")$") && (text + 0) * parts[i + 1] >= 1 && (text + 0) * parts[i + 1] < 1e16) return (text + 0) * parts[i + 1]
    fail("invalid amount " shown(text) "; try " example)
}
function minutes(text,    parts) {
    split(text, parts, ":")
    if (text !~ /^[0-9][0-9]?(:[0-5][0-9])?$/ || parts[1] * 60 + parts[2] > 1440) fail("invalid time " shown(text) "; try 18:00-08:00")
    return parts[1] * 60 + parts[2]
}
function weekday(text,    at) {
    at = index("mon tue wed thu fri sat sun ", text " ")
    if (length(text) != 3 || !at) fail("invalid day " shown(text) "; try mon-fri")
    return (at + 3) / 4
}
function within(value, first, last) { return first <= last ? first <= value && value <= last : value >= first || value <= last }
function is_open(text,    periods, words, ends, count, size, i, j, found, fits) {
    text = tolower(text); gsub(/ *- */, "-", text)
    if (text == "always" || text == "never") return text == "always"
    count = split(text, periods, ",")
    for (i = 1; i <= count; i++) {
        size = split(periods[i], words, " "); fits = 1
        if (!size || size > 2) fail("invalid hours " shown(text) "; try mon-fri 18:00-08:00, sat-sun")
        for (j = 1; j <= size; j++) {
            if (split(words[j], ends, "-") > 2) fail("invalid range " shown(words[j]))
            if (words[j] ~ /^[a-z]/) { if (!within(day, weekday(ends[1]), weekday(2 in ends ? ends[2] : ends[1]))) fits = 0 }
            else if (!within(minute, minutes(ends[1]), (minutes(ends[2]) + 1439) % 1440)) fits = 0
        }
        if (fits) found = 1
    }
    return found
}
BEGIN { split(now, clock, " "); day = clock[1] + 0; minute = clock[2] * 60 + clock[3]; limit["hours"] = "always"; limit["open"] = 1 }
NR == 1 { sub(/^\357\273\277/, "") }
{ sub(/(^|[ \t])[#;].*/, ""); $0 = trim($0) }
$0 == "" { next }
/^\[.*\]$/ { section = trim(substr($0, 2, length($0) - 2)); if (!(section in roles) || roles[section] != "guest") fail(shown(section) " is not listed in guests"); next }
{
    if (!match($0, /[=:]/)) { fail("expected NAME = VALUE"); next }
    name = tolower(trim(substr($0, 1, RSTART - 1))); value = trim(substr($0, RSTART + 1)); gsub(/^"|"$/, "", value)
    mine = section == "" || section == login
    if (name == "owners" || name == "guests" || name == "banned") {
        if (section != "") fail(name " belongs before the first section")
        logins(value, name == "banned" ? name : substr(name, 1, 5)); if (name == "guests") listed = 1
    } else if (name == "hours") {
        if (value == "") fail("hours is empty; write always or never")
        result = is_open(value); if (mine) { limit[name] = value; limit["open"] = result }
    } else {
        if (name == "cpus") result = amount(value, "x? 1000", "4 or 0.5")
        else if (name == "memory") result = amount(value, "m|mb|mib 1048576 g|gb|gib 1073741824 t|tb|tib 1099511627776", "8G")
        else if (name == "wall") result = amount(value, "s 1 m|min 60 h 3600 d 86400", "6h")
        else if (name == "sandbox") { result = tolower(value) ~ /^(yes|true|on|required)$/; if (!result && tolower(value) !~ /^(no|false|off|none)$/) fail("invalid sandbox " shown(value) "; try yes or no") }
        else fail("unknown setting " shown(name))
        if (mine) limit[name] = result
    }
}
END {
    for (name in roles) if (roles[name] != "owner") guests = guests " " name
    role = problem ? "invalid" : login in roles ? roles[login] : listed ? "other" : "guest"
    if (problem) closed = "invalid " file ", " problem
    else if (role == "banned" || role == "other") closed = "its owner allows no jobs of the login " login
    else if (role == "guest" && !limit["open"]) closed = "its owner allows no jobs at this time"
    if (role != "guest") printf "%s|0|0|0|0|%s||%s\n", role, guests, closed
    else printf "%s|%.0f|%.0f|%.0f|%d|%s|%s|%s\n", role, limit["cpus"], limit["memory"], limit["wall"], limit["sandbox"], guests, limit["hours"], closed
}'

read_policy() { # login: sets policy_*
    local text field
    # shellcheck disable=SC2034 # the playbook `policy` reads policy_guests
    policy_role='' policy_cpus=0 policy_memory=0 policy_wall=0 policy_sandbox=0 policy_guests='' policy_hours='' policy_closed=''
    [ -e "$policy_file" ] || [ -L "$policy_file" ] || return 0
    text=$({ LC_ALL=C awk -v login="$1" -v file="$policy_file" -v now="$(date '+%u %H %M')" "$policy_program" <"$policy_file"; } 2>/dev/null) ||
        text="invalid|0|0|0|0|||cannot read $policy_file"
    for field in role cpus memory wall sandbox guests hours; do
        eval "policy_$field=\${text%%|*}"
        text=${text#*|}
    done
    policy_closed=$text
}
