# Lists what starts containers at boot, apart from their restart policies. It runs as root, and changes nothing.
# lost_containers.py parses the output. The arguments are a name for `ps`, and `ENGINE:ID` for each running container.
#
#   labels ID JSON                                    the labels of a container
#   unit NAME, with the lines `boots`, `folder PATH`  a service that runs or calls an engine, and whether it starts at
#       and `command TEXT` after it                   boot, its working directory, and its commands
#   end                                               the last line
# shellcheck disable=SC2016,SC2086,SC3043
LC_ALL=C
PATH=$PATH:/snap/bin
export LC_ALL PATH
set -f

# print_labels ENGINE CONTAINER...: print the labels of those containers that belong to this engine.
print_labels() {
    local engine="$1"
    local ids='' container
    shift
    for container in "$@"; do
        case $container in
            "$engine":*) ids="$ids ${container#*:}" ;;
        esac
    done
    [ -n "$ids" ] || return 0
    # This fails if one of them has ended meanwhile, but still prints the others.
    timeout 30 $engine container inspect --format 'labels {{.ID}} {{json .Config.Labels}}' $ids
}

# Prints the names of the active services that run or call Docker or podman.
list_engine_units() {
    # systemctl prints a block of lines `KEY=VALUE` for each unit. A pattern matches only the units that are loaded.
    systemctl show --state=active -p Id -p ExecStart -p ExecStartPre -p ExecStartPost '*.service' | awk '
        BEGIN { RS = "" }
        /docker|podman/ && match($0, /(^|\n)Id=[^\n]*/) {
            unit = substr($0, RSTART, RLENGTH)
            sub(/\n?Id=/, "", unit)
            print unit
        }'
}

# starts_at_boot UNIT: succeed if the default target pulls the unit in, directly or through other units.
# `systemctl is-enabled` will not do: the units of Quadlet are `generated`, and one service may require another.
starts_at_boot() {
    local unit="$1"
    [ "$(systemctl show -p LoadState -- "$unit")" = LoadState=loaded ] || return 1 # it may be masked
    systemctl list-dependencies --reverse --all --plain -- "$unit" | grep -qF " $(systemctl get-default)"
}

# describe_unit UNIT: print the line `unit`, and those that follow it.
describe_unit() {
    local unit="$1"
    printf 'unit %s\n' "$unit"
    if starts_at_boot "$unit"; then
        echo boots
    fi
    # A command is shown as `ExecStart={ path=PROGRAM ; argv[]=COMMAND ; ignore_errors=...`.
    systemctl show -p WorkingDirectory -p ExecStart -p ExecStartPre -p ExecStartPost -- "$unit" |
        sed -n 's/^WorkingDirectory=!*/folder /p; s/^Exec.* argv\[\]=\(.*\) ; ignore_errors=.*/command \1/p'
}

main() {
    local unit
    shift
    print_labels docker "$@"
    print_labels podman "$@"
    if [ -d /run/systemd/system ]; then
        # podman-restart.service is inactive if it was enabled after the boot.
        for unit in $(list_engine_units) podman-restart.service; do
            describe_unit "$unit"
        done
    fi
    echo end
}

main "$@" 2>/dev/null </dev/null
