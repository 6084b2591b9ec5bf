# Finds out whether the node's own files win over the role's settings for apt. Changes nothing.
# The argument is the text of the role's file. Fails if updates would stay off, and prints a note for other lost settings.
set -eu
LC_ALL=C
export LC_ALL
PARTS=/etc/apt/apt.conf.d
OURS=60gridtui

die() {
    echo "$*" >&2
    exit 1
}

# apt reads its files in the order of their names, and apt.conf last.
list_later_files() {
    printf '%s\n' "$PARTS"/* | awk -v ours="$PARTS/$OURS" '$0 > ours'
}

# Prints the settings that apt takes from the files in $copy, and from one more.
read_settings() { # file
    printf 'Dir::Etc::parts "%s"; Dir::Etc::main "%s";\n' "$copy/parts" "$1" >"$copy/apt.conf"
    APT_CONFIG=$copy/apt.conf apt-config dump --no-empty APT::Periodic APT::Update Unattended-Upgrade
}

# By the last part of the name, because a file may have the other parts as nested blocks.
name_files_with() { # setting
    pattern="^[^/]*\\b${1##*::}\\b([^-:]|::[^A-Za-z]|\$)"
    files=$(printf '%s\n' "$(list_later_files)" /etc/apt/apt.conf | xargs -d '\n' grep -lisE "$pattern" | paste -s -d ' ')
    echo "${files:-a file in $PARTS}"
}

refuse_if_off() { # setting
    value=$(printf '%s\n' "$effective" | sed -n "s/^$1 \"\(.*\)\";/\1/Ip")
    case $value in
        '' | 0 | 0[smhd] | no | false | off)
            die "automatic updates would stay off, because $(name_files_with "$1") turns off $1; fix: remove that line"
            ;;
    esac
}

for service in apt-daily.service apt-daily-upgrade.service; do
    if [ "$(systemctl is-enabled $service 2>/dev/null)" = masked ]; then
        die "automatic updates would stay off, because their service is masked; fix: systemctl unmask $service"
    fi
done

copy=$(mktemp -d -p /run)
trap 'rm -rf "$copy"' EXIT
mkdir "$copy/parts"
printf '%s\n' "$1" >"$copy/parts/$OURS"
wanted=$(read_settings /dev/null)
list_later_files | xargs -r -d '\n' ln -s -t "$copy/parts"
effective=$(read_settings /etc/apt/apt.conf)

refuse_if_off APT::Periodic::Enable
refuse_if_off APT::Periodic::Update-Package-Lists
refuse_if_off APT::Periodic::Unattended-Upgrade
printf '%s\n' "$wanted" | grep -vxF -e "$effective" | sed 's/\(::\)\{0,1\} .*//' | uniq | while read -r setting; do
    echo "note: $(name_files_with "$setting") overrides this playbook's $setting"
done
