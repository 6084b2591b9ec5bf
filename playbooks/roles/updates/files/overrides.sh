# Finds out whether the node's own files override the role's settings for apt. It changes nothing.
# The role `updates` runs it as root before it writes its file. The only argument is the text of that file.
#
# It fails if automatic updates would stay off, and prints a note for each other setting that would be overridden.
# To find out, it lets apt read the role's file in a temporary directory: first alone, and then with the later files.
set -eu
LC_ALL=C
export LC_ALL
# apt reads the files in this directory in the order of their names, and then the main file. The last value wins.
PARTS_DIR=/etc/apt/apt.conf.d
MAIN_FILE=/etc/apt/apt.conf
OUR_NAME=60gridtui

# Prints an error, and exits.
die() {
    echo "$*" >&2
    exit 1
}

# Prints the files in $PARTS_DIR that apt reads after the role's.
list_later_files() {
    # awk prints the paths that sort after ours.
    printf '%s\n' "$PARTS_DIR"/* | awk -v our_path="$PARTS_DIR/$OUR_NAME" '$0 > our_path'
}

# read_settings MAIN_FILE
# Prints the settings for automatic updates that apt takes from the files in $trial_dir/parts, and from the main file.
# Each is a line `NAME "VALUE";`, or `NAME:: "VALUE";` for an item of a list.
read_settings() {
    local main_file="$1"
    # apt first reads the file in APT_CONFIG, which here tells it where to find all other settings.
    printf 'Dir::Etc::parts "%s"; Dir::Etc::main "%s";\n' "$trial_dir/parts" "$main_file" >"$trial_dir/apt.conf"
    APT_CONFIG=$trial_dir/apt.conf apt-config dump --no-empty APT::Periodic APT::Update Unattended-Upgrade
}

# name_files_with SETTING
# Prints the paths of the later files that mention a setting such as APT::Periodic::Enable, on one line, for a message.
name_files_with() {
    local setting="$1"
    # Search for the last part of the name only, because a file may have the other parts as nested blocks.
    local last_part="${setting##*::}"
    # No slash may come before the name, because `//` begins a comment.
    local before_name='^[^/]*'
    # The name must not be the beginning of a longer one, such as NAME-Time or NAME::Item. A list, `NAME:: `, counts.
    local after_name='([^-:]|::[^A-Za-z]|$)'
    local pattern="$before_name\\b$last_part\\b$after_name"
    local files
    # grep lists the files that match, and paste joins them with spaces.
    files=$(
        printf '%s\n' "$(list_later_files)" "$MAIN_FILE" |
            xargs -d '\n' grep -lisE "$pattern" |
            paste -s -d ' '
    )
    echo "${files:-a file in $PARTS_DIR}"
}

# require_turned_on SETTING SETTINGS
# Exits if the setting is off or missing in SETTINGS, which come from read_settings.
require_turned_on() {
    local setting="$1"
    local settings="$2"
    local value files
    # The value in the line `SETTING "VALUE";`. apt ignores the case of names.
    value=$(printf '%s\n' "$settings" | sed -n "s/^$setting \"\(.*\)\";/\1/Ip")
    case $value in
        # The value is a switch, or an interval such as 1d. An interval of 0 means never.
        '' | 0 | 0[smhd] | no | false | off)
            files=$(name_files_with "$setting")
            die "automatic updates would stay off, because $files turns off $setting; fix: remove that line"
            ;;
    esac
}

# Exits if someone has masked a service that automatic updates need.
require_unmasked_services() {
    local service
    for service in apt-daily.service apt-daily-upgrade.service; do
        if [ "$(systemctl is-enabled $service 2>/dev/null)" = masked ]; then
            die "automatic updates would stay off, because their service is masked; fix: systemctl unmask $service"
        fi
    done
}

# report_overridden WANTED EFFECTIVE
# Prints a note for each of the WANTED settings that is not among the EFFECTIVE ones. Both come from read_settings.
report_overridden() {
    local wanted="$1"
    local effective="$2"
    local setting
    # grep prints the wanted lines that are not in effect.
    # sed leaves only the name of each setting, without the `::` of a list.
    printf '%s\n' "$wanted" | grep -vxF -e "$effective" | sed 's/\(::\)\{0,1\} .*//' | uniq | while read -r setting; do
        echo "note: $(name_files_with "$setting") overrides this playbook's $setting"
    done
}

# Compares the settings in the text of the role's file with those that apt would really use. Sets $trial_dir.
main() {
    local our_text="$1"
    local wanted effective
    require_unmasked_services

    trial_dir=$(mktemp -d -p /run)
    trap 'rm -rf "$trial_dir"' EXIT
    mkdir "$trial_dir/parts"
    printf '%s\n' "$our_text" >"$trial_dir/parts/$OUR_NAME"
    # What the role's file says by itself: no later files are there yet, and the main file is empty.
    wanted=$(read_settings /dev/null)

    # What would be in effect: link the later files into the directory, and use the real main file.
    list_later_files | xargs -r -d '\n' ln -s -t "$trial_dir/parts"
    effective=$(read_settings "$MAIN_FILE")

    require_turned_on APT::Periodic::Enable "$effective"
    require_turned_on APT::Periodic::Update-Package-Lists "$effective"
    require_turned_on APT::Periodic::Unattended-Upgrade "$effective"
    report_overridden "$wanted" "$effective"
}

main "$@"
