# Read the owner's policy: the file in which a node's owner says who may run jobs, when, and within which limits.
#
# This is a part of the runner, and the playbook `policy` uses it too. It needs nothing from other parts.
# docs/reference/trust.md has the file's format. An invalid file closes the node. An example:
#
#   owners = ann
#   guests = bob, eve
#   hours = mon-fri 18:00-08:00, sat-sun
#   cpus = 4
#   [bob]
#   memory = 8G

policy_file=${GRIDTUI_POLICY:-/etc/gridtui/policy}

# The results of read_policy, for one login.
# Its role is owner, guest, banned, other (not listed) or invalid (the file is). It is empty without a file.
policy_role=''
# A guest's limits in millicores, bytes and seconds per job. 0 is no limit.
policy_cpus=0
policy_memory=0
policy_wall=0
# 1 if its jobs need a sandbox.
policy_sandbox=0
# All logins that are listed as guests or as banned.
policy_guests=''
# Its hours, as the file has them.
policy_hours=''
# Why it may not run jobs now. Empty if it may.
policy_closed=''

# This awk program reads the file, and prints ROLE|MILLICORES|BYTES|SECONDS|SANDBOX|GUESTS|HOURS|WHY CLOSED.
# It gets the variables `login`, `file` (for messages) and `now`, which is `WEEKDAY HOUR MINUTE` with 1 for Monday.
# Use only what mawk and busybox support. In awk, the parameters after the wide gap are local variables.
policy_program='
# Record a mistake in the file. Only the first one is reported.
function fail(text) {
    if (!problem) problem = "line " NR ": " text
}

function trim(text) {
    gsub(/^[ \t]+|[ \t\r]+$/, "", text)
    return text
}

# Quote text for a message. Only printable ASCII remains, without the | that separates our output.
function quote(text) {
    # The range from the space to { and then } and ~ are all printable characters except |.
    gsub(/[^ -{}~]/, "?", text)
    return "`" substr(text, 1, 40) "`"
}

# Give the role to each login in a list such as "ann, bob".
function assign_role(text, role,    count, names, i) {
    count = split(text, names, /[ \t,]+/)
    for (i = 1; i <= count; i++) {
        if (names[i] == "") continue
        if (names[i] !~ /^[A-Za-z0-9_][A-Za-z0-9_.@-]*$/) fail("invalid login " quote(names[i]))
        else if (names[i] in roles && roles[names[i]] != role) fail(names[i] " is listed twice")
        else roles[names[i]] = role
    }
}

# Return the value of an amount such as "1.5 h", or 0 for "none".
# `units` has pairs of a regular expression for a unit and its factor, as in "s 1 m|min 60".
# `example` is a valid amount, for the error message. The result must be at least 1, and small enough for the shell.
function parse_amount(text, units, example,    unit, has_number, count, parts, i, is_this_unit, amount) {
    text = tolower(text)
    gsub(/ /, "", text)
    if (text == "none") return 0

    unit = text
    has_number = sub(/^[0-9]+(\.[0-9]+)?/, "", unit)
    count = split(units, parts, " ")
    for (i = 1; has_number && i < count; i += 2) {
        # The unit may be empty, as in "4". With a = before the unit and the expression, awk never gets an empty text.
        is_this_unit = (("=" unit) ~ ("^=(" parts[i] ")$"))
        # Adding 0 converts the number at the start of the text.
        amount = (text + 0) * parts[i + 1]
        if (is_this_unit && amount >= 1 && amount < 1e16) return amount
    }
    fail("invalid amount " quote(text) "; try " example)
}

# Return the minutes after midnight for "18" or "18:30".
function parse_time(text,    parts, minutes) {
    split(text, parts, ":")
    minutes = parts[1] * 60 + parts[2]
    if (text !~ /^[0-9][0-9]?(:[0-5][0-9])?$/ || minutes > 1440) fail("invalid time " quote(text) "; try 18:00-08:00")
    return minutes
}

# Return 1 for "mon", and so on.
function parse_weekday(text,    position) {
    position = index("mon tue wed thu fri sat sun ", text " ")
    if (length(text) != 3 || !position) fail("invalid day " quote(text) "; try mon-fri")
    # Each name takes four characters, so the positions 1, 5, 9 become 1, 2, 3.
    return (position + 3) / 4
}

# Return 1 for "yes" and 0 for "no".
function parse_sandbox(text) {
    if (tolower(text) ~ /^(yes|true|on|required)$/) return 1
    if (tolower(text) !~ /^(no|false|off|none)$/) fail("invalid sandbox " quote(text) "; try yes or no")
    return 0
}

# Whether the value is in a range, which may wrap around, as from Saturday to Monday.
function is_within(value, first, last) {
    if (first <= last) return first <= value && value <= last
    return value >= first || value <= last
}

# Whether the present moment is in a range of days or times: "sat", "mon-fri" or "18:00-08:00".
# BEGIN sets `day` and `minute` to the present weekday and the minutes after midnight.
function is_range_open(text,    ends, last_day, first_minute, last_minute) {
    if (split(text, ends, "-") > 2) fail("invalid range " quote(text))
    if (text ~ /^[a-z]/) {
        last_day = (2 in ends) ? ends[2] : ends[1]
        return is_within(day, parse_weekday(ends[1]), parse_weekday(last_day))
    }
    first_minute = parse_time(ends[1])
    # The end is not included: for 08:00 the last minute is 07:59, and for 00:00 it is 23:59. A day has 1440 minutes.
    last_minute = (parse_time(ends[2]) - 1 + 1440) % 1440
    return is_within(minute, first_minute, last_minute)
}

# Whether the present moment is in hours such as "mon-fri 18:00-08:00, sat-sun".
# The loops never end early, so that they find a mistake at any time of the week.
# Commas separate periods, of which one must fit. A period has days, times or both, and all of its ranges must fit.
function are_hours_open(text,    periods, period_count, ranges, range_count, i, j, is_open, fits) {
    text = tolower(text)
    gsub(/ *- */, "-", text)
    if (text == "always") return 1
    if (text == "never") return 0

    period_count = split(text, periods, ",")
    for (i = 1; i <= period_count; i++) {
        range_count = split(periods[i], ranges, " ")
        if (!range_count || range_count > 2) fail("invalid hours " quote(text) "; try mon-fri 18:00-08:00, sat-sun")
        fits = 1
        for (j = 1; j <= range_count; j++) {
            if (!is_range_open(ranges[j])) fits = 0
        }
        if (fits) is_open = 1
    }
    return is_open
}

# Return the value of a setting that limits a guest: cpus in millicores, memory in bytes, wall (the time limit of a job)
# in seconds, and sandbox as 1 or 0. A number of cpus may be followed by an x.
function parse_limit(name, text) {
    if (name == "cpus") return parse_amount(text, "x? 1000", "4 or 0.5")
    if (name == "memory") return parse_amount(text, "m|mb|mib 1048576 g|gb|gib 1073741824 t|tb|tib 1099511627776", "8G")
    if (name == "wall") return parse_amount(text, "s 1 m|min 60 h 3600 d 86400", "6h")
    if (name == "sandbox") return parse_sandbox(text)
    fail("unknown setting " quote(name))
}

# Handle a line NAME = VALUE. The section of another login is checked, but has no effect.
# The results go to `roles`, by login, and to `limit`, by setting. limit["open"] says whether the hours allow jobs now.
function read_setting(name, value,    applies, result) {
    applies = section == "" || section == login
    if (name == "owners" || name == "guests" || name == "banned") {
        if (section != "") fail(name " belongs before the first section")
        if (name == "owners") assign_role(value, "owner")
        if (name == "banned") assign_role(value, "banned")
        if (name == "guests") {
            assign_role(value, "guest")
            has_guest_list = 1
        }
    } else if (name == "hours") {
        if (value == "") fail("hours is empty; write always or never")
        result = are_hours_open(value)
        if (applies) {
            limit["hours"] = value
            limit["open"] = result
        }
    } else {
        result = parse_limit(name, value)
        if (applies) limit[name] = result
    }
}

BEGIN {
    split(now, clock, " ")
    day = clock[1] + 0
    minute = clock[2] * 60 + clock[3]
    limit["hours"] = "always"
    limit["open"] = 1
}

# Remove a byte order mark.
NR == 1 { sub(/^\357\273\277/, "") }

# Remove a comment, which begins with # or ; at the start of the line or after a space.
{
    sub(/(^|[ \t])[#;].*/, "")
    $0 = trim($0)
}

$0 == "" { next }

# [LOGIN] begins a section.
/^\[.*\]$/ {
    section = trim(substr($0, 2, length($0) - 2))
    if (!(section in roles) || roles[section] != "guest") fail(quote(section) " is not listed in guests")
    next
}

{
    if (!match($0, /[=:]/)) {
        fail("expected NAME = VALUE")
        next
    }
    # Split the line at the first = or :, whose position is RSTART. The value may be in double quotes.
    name = tolower(trim(substr($0, 1, RSTART - 1)))
    value = trim(substr($0, RSTART + 1))
    gsub(/^"|"$/, "", value)
    read_setting(name, value)
}

END {
    for (name in roles) {
        if (roles[name] != "owner") guests = guests " " name
    }

    # If the file has no list of guests, every login that it does not name is a guest.
    if (problem) role = "invalid"
    else if (login in roles) role = roles[login]
    else if (has_guest_list) role = "other"
    else role = "guest"

    if (problem) closed = "invalid " file ", " problem
    else if (role == "banned" || role == "other") closed = "its owner allows no jobs of the login " login
    else if (role == "guest" && !limit["open"]) closed = "its owner allows no jobs at this time"

    if (role == "guest") {
        printf "%s|%.0f|%.0f|%.0f|", role, limit["cpus"], limit["memory"], limit["wall"]
        printf "%d|%s|%s|%s\n", limit["sandbox"], guests, limit["hours"], closed
    } else {
        printf "%s|0|0|0|0|%s||%s\n", role, guests, closed
    }
}'

# read_policy LOGIN
# Set the variables policy_* to what the file says about this login at this moment.
read_policy() {
    local login="$1" fields name
    policy_role=''
    policy_cpus=0
    policy_memory=0
    policy_wall=0
    policy_sandbox=0
    # The playbook `policy` reads this one.
    # shellcheck disable=SC2034
    policy_guests=''
    policy_hours=''
    policy_closed=''
    # A broken link is a file that cannot be read.
    [ -e "$policy_file" ] || [ -L "$policy_file" ] || return 0

    # `fields` gets the program's line, ROLE|MILLICORES|BYTES|SECONDS|SANDBOX|GUESTS|HOURS|WHY CLOSED.
    if ! fields=$({
        LC_ALL=C awk -v login="$login" -v file="$policy_file" -v now="$(date '+%u %H %M')" \
            "$policy_program" <"$policy_file"
    } 2>/dev/null); then
        fields="invalid|0|0|0|0|||cannot read $policy_file"
    fi

    # Move one field after the other from the front of the text into its variable.
    for name in role cpus memory wall sandbox guests hours; do
        eval "policy_$name=\${fields%%|*}"
        fields=${fields#*|}
    done
    policy_closed=$fields
}
