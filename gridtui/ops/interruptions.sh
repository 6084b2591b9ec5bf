# Say what an upgrade interrupts, before and after it, and run needrestart. This is a part of updates.sh.
#
# It uses `work` and uses_apt of updates.sh, and two files of the role `updates`: starts.sh, and restarts.sh, which
# explains the terms.
# needrestart is the program that restarts the services which use an upgraded library. It normally runs at the end of
# apt, and would restart jobs too. So updates.sh turns it off there, and calls restart_outdated_services afterwards.
# shellcheck disable=SC2016,SC2034,SC2086,SC2154,SC3043

# A configuration for needrestart, in Perl: the node's own, and then our exceptions, from the variable PROTECTED.
NEEDRESTART_CONF='
    eval do { local (@ARGV, $/) = "/etc/needrestart/needrestart.conf"; <> };
    die $@ if $@;
    $nrconf{override_cont} = {qr(^) => 0};
    push @{$nrconf{blacklist_rc}}, map { qr(^\Q$_\E) } split " ", $ENV{PROTECTED};
'

# Set `spared` to the installed packages whose upgrade would end work. Write all interruptions to $work/interruptions.
find_spared_packages() {
    if read_services; then
        list_interruptions
    else
        echo 'unknown - cannot tell which services restart, because systemd does not answer'
    fi >"$work/interruptions"
    spared=$(awk '$1 == "work" && !seen[$2]++ { printf "%s ", $2 }' "$work/interruptions")
}

# print_interruptions KINDS PACKAGES
# Print the lines of $work/interruptions that are about these packages, and whose kind matches the pattern KINDS.
print_interruptions() {
    local kinds="$1" packages="$2"
    awk -v kinds="^($kinds)\$" -v packages=" - $packages " '
        $1 ~ kinds && index(packages, " " $2 " ")' "$work/interruptions"
}

# --- needrestart

# Print the mode in which the package manager runs needrestart: `a` restarts, and the others only list.
# Print nothing if it does not run needrestart. Fails if the configuration is invalid.
print_needrestart_mode() {
    local hook mode
    command -v needrestart >/dev/null || return 0
    if uses_apt; then
        hook=$(apt-config dump DPkg::Post-Invoke | grep needrestart) || return 0
    elif [ ! -e /etc/dnf/plugins/needrestart.conf ]; then
        return 0
    fi

    # As in needrestart(1), the option -r wins over the environment, and that over the configuration.
    mode=$(echo "$hook" | sed -n 's/.*\( -r *\|NEEDRESTART_MODE=\)\([ail]\).*/\2/p' | sed q)
    mode=${mode:-${NEEDRESTART_MODE-}}
    if [ -z "$mode" ]; then
        mode=$(perl -e "$NEEDRESTART_CONF"'print $nrconf{restart}') || return 1
    fi
    # Since 24.04, Ubuntu passes `-m u`, which restarts unless the configuration has a mode. See "needrestart changes in
    # Ubuntu 24.04: service restarts" on discourse.ubuntu.com.
    case $hook in
        *' -m u'*) echo "${mode:-a}" ;;
        *) echo "${mode:-i}" ;;
    esac
}

# run_needrestart OPTION...
# Run needrestart for libraries and scripts, but not for the kernel, with our exceptions.
run_needrestart() {
    printf '%s\n' "$NEEDRESTART_CONF" >"$work/needrestart.conf"
    PROTECTED=$(list_protected_services) needrestart -c "$work/needrestart.conf" -l "$@" </dev/null
}

# Read names of services, and print those that needrestart would restart. This follows its main program.
filter_by_needrestart() {
    local unit
    PROTECTED=$(list_protected_services) perl -e "$NEEDRESTART_CONF"'
        while (my $unit = <STDIN>) {
            chomp $unit;
            next if grep { $unit =~ /$_/ } @{$nrconf{blacklist_rc}};
            my ($rule) = grep { $unit =~ /$_/ } keys %{$nrconf{override_rc}};
            print "$unit\n" if defined $rule ? $nrconf{override_rc}{$rule} : !$nrconf{defno};
        }' | while read -r unit; do
        if [ "$(systemctl show -p RefuseManualStop -- "$unit")" != RefuseManualStop=yes ]; then
            printf '%s\n' "$unit"
        fi
    done
}

# Print `PID PATH` for each source file of the services in Python, Perl or Ruby, as needrestart's own scanners see them.
list_script_files() {
    print_facts process | awk '$2 != "-" && $2 !~ /^user@/ { print $1 }' | perl -MNeedRestart -e '
        my @languages = qw(Python Perl Ruby);
        require "NeedRestart/Interp/$_.pm" for @languages;
        my @scanners = map { "NeedRestart::Interp::$_"->new(0) } @languages;
        while (my $pid = <STDIN>) {
            chomp $pid;
            my $program = readlink "/proc/$pid/exe" or next;
            for my $scanner (grep { $_->isa($pid, $program) } @scanners) {
                my %files = eval { $scanner->files($pid, {}) };
                print "$pid $_\n" for keys %files;
            }
        }'
}

# Restart what the package manager's own run of needrestart would have restarted, apart from the protected services.
restart_outdated_services() {
    # apt's hook runs needrestart after the next change of any package, as long as this file exists.
    rm -f /run/needrestart/unpacked
    [ "$(print_needrestart_mode)" = a ] || return 0
    set_step 'running needrestart'
    read_services && run_needrestart -r a -u NeedRestart::UI::stdio
}

# --- old code

# Print `PID PATH` for each program and library that a process has loaded. ` (deleted)` follows if it was replaced.
list_loaded_files() (
    set +f
    cd /proc/ || return
    # The lines are `PID/maps:ADDRESSES PERMISSIONS OFFSET DEVICE INODE PATH`; see proc_pid_maps(5).
    search_processes maps -E '^[^ ]* ..x. [^/]*/(usr|lib|bin|sbin|opt)' | sed 's|/maps:[^/]*| |'
) 2>/dev/null

# Read lines that begin with a PID, and print each service or virtual machine once that has such a process.
name_processes() {
    {
        printf '%s\n' "$service_facts"
        sed 's/^/wanted /'
    } | awk '
        $1 == "process" && $3 != "-" && !($2 in name) { name[$2] = $3 }
        $1 == "guest" && $2 == "vm" {
            pid = $4
            sub(/^guest [^ ]* [^ ]* [^ ]* /, "")
            name[pid] = "the guest " $0
        }
        $1 == "wanted" && $2 in name { print name[$2] }' | sort -u
}

# select_users_of PACKAGES
# Read lines `PID PATH`, and print those whose file belongs to one of these installed packages.
select_users_of() {
    local packages="$1"
    if uses_apt; then
        dpkg-query -L $packages
    else
        rpm -ql $packages
    fi >"$work/files" 2>/dev/null </dev/null
    # A package may say /lib for what the kernel calls /usr/lib. A file that was replaced before still has its name.
    awk '
        FILENAME != "-" {
            sub("^/usr/", "/")
            is_packaged[$0] = 1
            next
        }
        {
            path = $2
            sub("^/usr/", "/", path)
            if (path in is_packaged) print
        }' "$work/files" -
}

# --- the plan

# describe_planned_restarts PACKAGES
# Print what an upgrade of these packages interrupts: the lines of list_interruptions, and these:
#   service - UNIT      needrestart restarts it
#   affected - NAME     a service or guest that uses one of the packages. It runs old code unless it is restarted
#   unknown - TEXT      what cannot be told
describe_planned_restarts() {
    local packages="$1" mode
    print_interruptions 'service|container|unknown' "$packages"
    [ -n "$service_facts" ] || return 0
    list_loaded_files | select_users_of "$packages" | name_processes >"$work/affected"
    sed 's/^/affected - /' "$work/affected"

    if ! mode=$(print_needrestart_mode 2>/dev/null); then
        echo 'unknown - needrestart restarts nothing, because its configuration is invalid'
    fi
    [ "$mode" = a ] || return 0
    # needrestart also restarts the services whose scripts change, and those that are outdated already.
    if ! list_script_files >"$work/scripts" 2>/dev/null || ! run_needrestart -b -r l >"$work/batch" 2>/dev/null; then
        echo 'unknown - needrestart may restart more services, which it has failed to list'
    fi
    {
        cat "$work/affected"
        select_users_of "$packages" <"$work/scripts" | name_processes
        sed -n 's/^NEEDRESTART-SVC: //p' "$work/batch"
    } | grep '^[^ ]*[.]service$' | sort -u | filter_by_needrestart | sed 's/^/service - /'
}

# --- the outcome

# Print the names of the containers that run.
list_running_containers() {
    list_container_starts | cut -d ' ' -f 3
}

# Print the containers in $work/running_containers that no longer run. A package's script may have stopped them.
list_ended_containers() {
    local ended
    # grep prints the lines of the file that are not in its input.
    ended=$(list_running_containers | grep -vxFf - "$work/running_containers") || return 0
    # One that keeps crashing may be between two runs.
    sleep 2
    list_running_containers >"$work/running_now"
    echo "$ended" | grep -vxFf "$work/running_now"
}

# Write the services and containers that run before the upgrade to $work/starts and $work/running_containers.
record_starts() {
    read_services
    list_starts >"$work/starts"
    list_running_containers >"$work/running_containers"
}

# list_docker_files ROOT
# Like list_container_starts, but from Docker's files below ROOT. A question to a daemon that is just being stopped
# would start it again through its socket.
list_docker_files() (
    set +f
    for folder in "$1"/containers/*/; do
        grep -q '"State":{"Running":true' "$folder/config.v2.json" || continue
        name=$(sed -n 's|.*"Name":"/\([^"]*\)".*|\1|p' "$folder/config.v2.json")
        start=$(sed -n 's/.*"StartedAt":"\([^"]*\)".*/\1/p' "$folder/config.v2.json")
        policy=$(sed -n 's/.*"RestartPolicy":{"Name":"\([^"]*\)".*/\1/p' "$folder/hostconfig.json")
        [ -z "$name" ] || echo "container docker $name policy=$policy $start"
    done
    return 0
) 2>/dev/null

# Keep the containers that run in $work/latest, until Docker stops or restarts. People start some during an upgrade.
follow_containers() {
    local root first_state
    systemctl -q is-active docker.service || return 0
    first_state=$(systemctl show -p ActiveState,InvocationID docker.service)
    root=$(timeout 30 docker info --format '{{.DockerRootDir}}') || return 0
    while list_docker_files "$root" >"$work/latest.new"; do
        [ "$(systemctl show -p ActiveState,InvocationID docker.service)" = "$first_state" ] || return 0
        mv "$work/latest.new" "$work/latest"
        sleep 1
    done
} 2>/dev/null

# Print what has happened since record_starts: the lines of list_real_restarts, and these:
#   ended - NAME        a container that no longer runs, whatever the cause
#   stopped - NAME      also for one of those that should run by its restart policy
#   outdated - NAME     a service or guest that runs a program or library which was replaced
describe_real_restarts() {
    read_services || return 0
    [ ! -e "$work/latest" ] || cat "$work/latest" >>"$work/starts"
    list_real_restarts "$work/starts"
    list_ended_containers >"$work/ended_containers"
    sed 's/^/ended - /' "$work/ended_containers"
    select_stopped_containers <"$work/ended_containers" | sed 's/^/stopped - /'
    list_loaded_files | grep ' (deleted)$' | name_processes | sed 's/^/outdated - /'
}
