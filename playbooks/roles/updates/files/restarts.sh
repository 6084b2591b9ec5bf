# shellcheck shell=sh disable=SC2016,SC3043 # the quoted programs are for awk; dash, bash and busybox have `local`
# Finds what an upgrade would restart, and whose work that would end. It is the one rule for `gridtui updates` and for
# automatic updates. This file only defines things, changes nothing, and needs root. It may be sent without its comment
# lines and indentation. Callers put judge.sh and uses.sh of the role `reboot` in front of it.
#
# "Work" is what nothing starts again: a job, a person's programs, a guest, or a container without a restart policy.
# A service is "busy" if its restart would end work. Two things restart services:
#   - The scripts of a package. Nothing can stop them, so such a package must wait: see list_interruptions.
#   - needrestart, after an upgrade of a library. It is told what to leave alone: see list_protected_services.
#
# Call read_services first. It sets $service_facts to these lines, which the other functions read:
#   unit UNIT TYPE KILL_MODE IS_TRANSIENT INVOCATION   an active unit. Its INVOCATION changes with each start
#   name NAME UNIT              each name of that unit, such as sshd.service for ssh.service
#   pulls UNIT OTHER            a restart of UNIT also restarts OTHER
#   stops_containers UNIT       its stop command calls Docker or podman
#   process PID UNIT OWNER NAME UNIT is `-` outside services. OWNER is root, system or person
#   notebook PID                a server that JupyterHub has started for one of its users
#   resident PID                `slurmstepd infinity`, which always runs, and is no job
#   guest TYPE MANAGER PID NAME see list_guests

# The beginnings of the names of services that needrestart must never restart, whether they are busy now or not.
# Jobs, schedulers, and the services of people:
NEVER_RESTART='gridtui- run- user@ systemd-user slurm condor pbs sge gridengine jupyter rstudio-server'
# Containers and guests:
NEVER_RESTART="$NEVER_RESTART kubelet k3s rke2 crio containerd docker podman lxc lxd incus systemd-nspawn@ snap.docker."
NEVER_RESTART="$NEVER_RESTART snap.lxd. snap.microk8s. libvirt virt qemu xen vbox"
# Proxmox reloads its own services. A node of its clusters resets itself if corosync or the watchdog stays away.
NEVER_RESTART="$NEVER_RESTART pve qmeventd corosync watchdog-mux ceph-"

# The commands of Docker's client that do work, unlike `logs` or `stats`.
DOCKER_WORK='run|exec|attach|start|wait|up|build|bake|commit|cp|save|load|export|import|pull|push'

# ---- the services and their processes

# Sets $service_facts. Fails if systemd does not run or answer.
read_services() {
    local units
    service_facts=''
    [ -d /run/systemd/system ] || return 1
    units=$(timeout 60 systemctl show -p Id,Names,ActiveState,Type,KillMode,Transient,InvocationID,ControlGroup \
        -p ExecStop,RequiredBy,RequisiteOf,BoundBy,ConsistsOf -- '*.service' '*.socket' '*.target') || return 1
    service_facts=$({
        printf '%s\n\n' "$units"
        print_service_processes
    } | parse_services)
} 2>/dev/null

# Prints `UID_MIN NUMBER`, `PID/FILE:TEXT` for the processes, and the lines `notebook`, `resident` and `guest`.
print_service_processes() (
    set +f
    cd /proc/ || return
    grep -s '^UID_MIN' /etc/login.defs
    search_processes status -e ^Name: -e ^Uid:
    search_processes cgroup -e '^0::' -e ':name=systemd:' # cgroups v2, and v1
    # The brackets keep these patterns from matching grep's own command line.
    search_processes cmdline -l 'jupyterhub[-.]singleuser' | sed 's|^|notebook |; s|/.*||'
    search_processes cmdline -l 'slurmstep[d].*infinity' | sed 's|^|resident |; s|/.*||'
    list_guests | sed 's/^/guest /'
)

# Reads the output of `systemctl show` and of print_service_processes, and prints the lines of $service_facts.
# systemctl prints a line `KEY=VALUE` for each property, and an empty line after each unit.
parse_services() {
    awk '
        function or_dash(value) { return value == "" ? "-" : value }

        function print_unit(    unit, words, number, dependents) {
            unit = property["Id"]
            if (property["ActiveState"] !~ /^(active|activating|reloading)$/) return
            printf "unit %s %s %s ", unit, or_dash(property["Type"]), or_dash(property["KillMode"])
            print property["Transient"], or_dash(property["InvocationID"])
            for (number = split(property["Names"], words, " "); number > 0; number--) print "name", words[number], unit
            # systemd.unit(5): a restart spreads to the units with Requires, Requisite, BindsTo or PartOf.
            dependents = property["RequiredBy"] " " property["RequisiteOf"] " " property["BoundBy"]
            dependents = dependents " " property["ConsistsOf"]
            for (number = split(dependents, words, " "); number > 0; number--) print "pulls", unit, words[number]
            if (property["ExecStop"] ~ "[/ =](docker|docker-compose|podman) ") print "stops_containers", unit
            if (unit ~ /[.]service$/ && property["ControlGroup"] != "") unit_of_cgroup[property["ControlGroup"]] = unit
        }

        # Goes up from a cgroup to that of a service. The name alone will not do: a guest has a cron.service too.
        function find_service(path) {
            while (path ~ "/") {
                if (path in unit_of_cgroup) return unit_of_cgroup[path]
                sub("/[^/]*$", "", path)
            }
            return "-"
        }

        # The range from 60578 to 65535 has greeters, dynamic users and `nobody`.
        function classify_owner(id) {
            if (id == 0) return "root"
            return (id >= first_uid && (id < 60578 || id > 65535)) ? "person" : "system"
        }

        BEGIN { first_uid = 1000 }
        $1 == "UID_MIN" { first_uid = $2 + 0 }
        $1 ~ /^(notebook|resident|guest)$/ { print }
        /^[A-Za-z]+=/ { property[substr($0, 1, index($0, "=") - 1)] = substr($0, index($0, "=") + 1) }
        $0 == "" {
            print_unit()
            split("", property)
        }
        /^[0-9]+.status:Name:/ { name[$0 + 0] = $2 }
        /^[0-9]+.status:Uid:/ { uid[$0 + 0] = $2 + 0 }
        /^[0-9]+.cgroup:/ {
            pid = $0 + 0
            sub(/^[^:]*:[^:]*:[^:]*:/, "") # `PID/cgroup:ID:CONTROLLERS:`
            if (service[pid] == "" || service[pid] == "-") service[pid] = find_service($0)
        }
        END {
            for (pid in uid) print "process", pid, or_dash(service[pid]), classify_owner(uid[pid]), name[pid]
        }'
}

# print_facts KIND
# Prints the lines of $service_facts that begin with this word, without that word.
print_facts() {
    printf '%s\n' "$service_facts" | sed -n "s/^$1 //p"
}

# Prints `UNIT WORK` for each busy service, where WORK is a text such as `the guest web (100)`. Docker is not included.
list_busy_services() {
    printf '%s\n' "$service_facts" | awk '
        # Their stop command shuts down all guests, which run elsewhere. Without lxcfs, containers lose a part of /proc.
        BEGIN { STOPS_GUESTS = "^(pve-guests|libvirt-guests|xendomains|lxc|lxcfs|lxd-containers|incus-startup)[.]" }

        $1 == "unit" {
            # With another mode, a restart ends only the main process; see systemd.kill(5).
            ends_children[$2] = ($4 == "control-group" || $4 == "mixed")
            is_transient[$2] = ($5 == "yes")
        }
        $1 == "process" {
            service[$2] = $3
            has_owner[$3, $4] = 1
            if ($5 == "slurmstepd" && !($2 in is_resident)) has_slurm_jobs = 1
            if ($5 == "condor_starter") has_condor_jobs = 1
        }
        $1 == "resident" { is_resident[$2] = 1 }
        $1 == "notebook" { has_notebooks = 1 }
        $1 == "guest" {
            pid = $4
            sub(/^guest [^ ]* [^ ]* [^ ]* /, "")
            guest[pid] = $0
        }

        function find_work(unit) {
            if (unit ~ /^gridtui-/ && is_transient[unit]) return "a job of gridtui"
            if (unit ~ /^slurmd[.@]/ && has_slurm_jobs) return "the jobs of Slurm"
            if (unit ~ /^condor/ && has_condor_jobs) return "the jobs of HTCondor"
            # By default the hub stops the servers of its users when it ends, wherever they run.
            if (unit ~ /^jupyterhub/ && has_notebooks) return "the servers of JupyterHub"
            if (is_transient[unit] || unit ~ /^user@/) return "the programs in " unit
            # As in judge.sh, a service of root that runs programs of people has their work.
            if (ends_children[unit] && (unit, "root") in has_owner && (unit, "person") in has_owner) {
                return "the programs of people in " unit
            }
            return ""
        }

        END {
            for (unit in is_transient) {
                if (unit !~ /[.]service$/) continue
                if (find_work(unit) != "") print unit, find_work(unit)
                for (pid in guest) {
                    is_inside = (service[pid] == unit && ends_children[unit])
                    if (is_inside || unit ~ STOPS_GUESTS) print unit, "the guest", guest[pid]
                }
            }
        }'
}

# Prints the beginnings of the names of all services that needrestart must leave alone, one per line.
# Such a restart can always wait. So besides the busy services, these are all that may well hold work.
list_protected_services() {
    list_services_with_work | add_services_that_pull
}

# Reads beginnings of names of services, and prints them. Also prints each service whose restart would spread to one.
add_services_that_pull() {
    {
        printf '%s\n' "$service_facts"
        sed 's/^/protected /'
    } | awk '
        function protect_pullers(unit,    others, count, number) {
            count = split(pullers[unit], others, " ")
            for (number = 1; number <= count; number++) {
                if (others[number] in is_pulling) continue
                is_pulling[others[number]] = 1
                if (others[number] ~ /[.]service$/) print others[number]
                protect_pullers(others[number])
            }
        }

        $1 == "unit" { is_active[$2] = 1 }
        $1 == "pulls" { pullers[$3] = pullers[$3] " " $2 }
        $1 == "protected" {
            print $2
            for (unit in is_active) {
                if (index(unit, $2) == 1) protect_pullers(unit)
            }
        }'
}

# Prints the beginnings of the names of the services that hold work, or may well do so.
list_services_with_work() {
    echo "$NEVER_RESTART" | tr ' ' '\n'
    list_busy_services | cut -d ' ' -f 1
    printf '%s\n' "$service_facts" | awk '
        $1 == "unit" {
            ends_children[$2] = ($4 == "control-group" || $4 == "mixed")
            # A task that is still at work, such as a backup that a timer has started.
            is_task[$2] = ($3 == "oneshot")
        }
        $1 == "stops_containers" { print $2 }
        $1 == "process" && $3 != "-" {
            runs_container = ($5 ~ /^(conmon|docker|docker-compose|podman)$/)
            if (is_task[$3] || runs_container || ($4 == "person" && ends_children[$3])) print $3
        }' | sort -u
}

# ---- the scripts of packages

# Succeeds if apt manages the packages of this node. Otherwise, dnf does.
has_apt() {
    [ -s /var/lib/dpkg/status ] && command -v apt-get >/dev/null
}

# Prints the scripts of the installed packages that may restart a service, each after a line `@script PACKAGE KIND`.
print_package_scripts() {
    if ! has_apt; then
        rpm -qa --qf '@script %{NAME} postun\n%{POSTIN}\n%{POSTUN}\n%{POSTTRANS}\n'
        return
    fi
    # The files are called PACKAGE.KIND or PACKAGE:ARCHITECTURE.KIND.
    grep -rlE 'systemctl|invoke|service |init[.]d|stop_version' /var/lib/dpkg/info \
        --include='*.preinst' --include='*.postinst' --include='*.prerm' | xargs -r awk '
        FNR == 1 {
            package = FILENAME
            kind = FILENAME
            gsub("^.*/|(:.*|[.][a-z]*)$", "", package)
            sub(/^.*[.]/, "", kind)
            print "@script", package, kind
        }
        { print }'
}

# Reads the output of print_package_scripts, and prints it with the names of services written out where that is simple.
# After `NAME=app` or `for NAME in app`, $NAME becomes `app`. A call of a function that restarts its argument, such as
# `restart_unit app`, becomes `systemctl restart app`. Names that a script computes stay unknown.
expand_names() {
    awk '
        function expand(line,    result, name) {
            while (match(line, /[$][{]?[A-Za-z][A-Za-z0-9_]*[}]?/)) {
                name = substr(line, RSTART, RLENGTH)
                gsub(/[${}]/, "", name)
                result = result substr(line, 1, RSTART - 1)
                result = result (name in value ? value[name] : substr(line, RSTART, RLENGTH))
                line = substr(line, RSTART + RLENGTH)
            }
            return result line
        }

        $1 == "@script" {
            split("", value)
            split("", is_restarter)
        }
        {
            $0 = expand($0)
            plain = $0
            gsub("[\047\"]|^[ \t]*(local |readonly |export )?", "", plain) # \047 is the single quote
        }
        plain ~ /^[A-Za-z][A-Za-z0-9_]*=/ {
            name = substr(plain, 1, index(plain, "=") - 1)
            delete value[name]
            if (plain ~ /^[^=]*=([A-Za-z0-9_.@-]+|[$]1)$/) value[name] = substr(plain, length(name) + 2)
        }
        plain ~ /^for [A-Za-z0-9_]+ in / {
            delete value[$2]
            sub(/^for [^ ]+ in /, "", plain)
            sub(/;.*/, "", plain)
            if (plain ~ /^[A-Za-z0-9_.@ -]+$/) value[$2] = plain
        }
        /^[ \t]*[A-Za-z_][A-Za-z0-9_]* *[(][)]/ {
            function_name = $1
            sub(/[(].*/, "", function_name)
        }
        function_name != "" && /(systemctl|invoke|service).*restart/ && /[$][{]?[1@*]/ {
            is_restarter[function_name] = 1
        }
        $1 in is_restarter && !/[(][)]/ { $1 = "systemctl restart" }
        /^[}]|; *[}] *$/ { function_name = "" }
        { print }'
}

# Reads the output of print_package_scripts, and prints `PACKAGE WORD` for each word of a command that restarts or stops
# services in an upgrade. The commands are mostly those of dh_installsystemd(1), or of systemd's macros for rpm:
#   deb-systemd-invoke $_dh_action 'ssh.service'       after a line `_dh_action=restart`
#   systemd-update-helper mark-restart-system-units docker.service
find_restart_commands() {
    expand_names | awk '
        BEGIN {
            COMMAND = "(systemctl|deb-systemd-invoke|invoke-rc[.]d|systemd-update-helper|(^|[ \t/])service)[ \t]"
            COMMAND = COMMAND "|/etc/init[.]d/[^ ]* (restart|stop)"
            RESTART = "[ \t](restart|try-restart|condrestart|mark-restart-system-units)([ \t;]|$)"
            # Conditions that are false when the installed version is upgraded.
            NO_UPGRADE = "[$]1.? = .?(remove|purge)|-z .?[$]2|compare-versions .?[$]2.? .?l[te]"
        }
        $1 == "@script" {
            package = $2
            kind = $3
            depth = 0
            skipped_depth = 0 # that of the `if` whose commands do not run, or 0
            is_other_case = 0
            action_restarts = 0
            has_stopped = 0
            next
        }
        $1 ~ /^#/ || $1 == "echo" { next }

        $1 == "if" {
            depth++
            if (!skipped_depth && $0 ~ NO_UPGRADE && $0 !~ /upgrade|[|][|]|! /) skipped_depth = depth
        }
        ($1 == "else" || $1 == "elif") && depth == skipped_depth { skipped_depth = 0 }
        # A label such as `remove|deconfigure)` in the `case` that tells why dpkg has called the script.
        $1 ~ /^(remove|purge|deconfigure|abort-|failed-|triggered|install)[a-z|*-]*[)]/ {
            is_other_case = ($1 !~ /[|](upgrade|configure)[|)]/)
        }
        /_dh_action=/ && !/_dh_action=start/ { action_restarts = /=(try-)?restart/ }

        !skipped_depth && !is_other_case && $0 ~ COMMAND && !/--skip-systemd-native|--user/ {
            # The scripts of rpm also run at a removal, so there a stop counts only if a start follows.
            stops = /[ \t]stop([ \t;]|$)/
            if (kind == "postun") {
                has_stopped = has_stopped || stops
                stops = has_stopped && /[ \t]start([ \t;]|$)/
            }
            if (stops || $0 ~ RESTART || (action_restarts && /[$]_dh_action/)) {
                line = $0
                gsub("/etc/init[.]d/|[\047\";]", " ", line) # \047 is the single quote
                for (number = split(line, words, " "); number > 0; number--) print package, words[number]
            }
        }
        # PostgreSQL stops the clusters of its version with a function of postgresql-common.
        kind == "prerm" && $1 == "stop_version" && sub(/^postgresql-/, "", package) {
            print "postgresql-" package, "postgresql@" package "-*"
            package = "postgresql-" package
        }

        /;;/ { is_other_case = 0 }
        /(^|[ \t;])fi([ \t;]|$)/ {
            if (depth == skipped_depth) skipped_depth = 0
            depth--
        }'
}

# Reads `PACKAGE WORD`, and drops the lines of packages that this node forbids to restart services.
drop_forbidden_restarts() {
    local script=/var/lib/dpkg/info/docker.io.postinst
    # Ubuntu's docker.io restarts Docker only if this question has the answer `true`, which is not the default.
    if grep -qs docker.io/restart $script && ! debconf-show docker.io | grep -q 'docker.io/restart: true'; then
        grep -v '^docker[.]io '
    else
        cat
    fi
}

# Prints `PACKAGE UNIT` for each running service that an upgrade of an installed package would restart, directly or
# through the dependencies of units. It reads the scripts of the installed version: the new one's are not here yet.
list_package_restarts() {
    {
        printf '%s\n' "$service_facts"
        print_package_scripts | find_restart_commands | drop_forbidden_restarts | sed 's/^/word /'
    } | awk '
        function add_restart(package, unit,    others, count, number) {
            if ((package, unit) in seen || !(unit in is_active)) return
            seen[package, unit] = 1
            if (unit ~ /[.]service$/) print package, unit
            count = split(pulled[unit], others, " ")
            for (number = 1; number <= count; number++) add_restart(package, others[number])
        }

        $1 == "unit" { is_active[$2] = 1 }
        $1 == "name" { unit_of_name[$2] = $3 }
        $1 == "pulls" { pulled[$2] = pulled[$2] " " $3 }
        $1 == "word" && $3 in unit_of_name { add_restart($2, unit_of_name[$3]) }
        $1 == "word" && ($3 ".service") in unit_of_name { add_restart($2, unit_of_name[$3 ".service"]) }
        # A pattern such as ceph-osd@*.service.
        $1 == "word" && $3 ~ /^[a-z].*[*]/ {
            beginning = substr($3, 1, index($3, "*") - 1)
            for (name in unit_of_name) {
                if (index(name, beginning) == 1) add_restart($2, unit_of_name[name])
            }
        }'
}

# ---- Docker

# Prints `FATE NAME` for each container that Docker runs. Fails if Docker does not answer.
# FATE says what a restart of Docker means for it, after the page "Start containers automatically" of Docker's manual:
#   returns     it starts again, by its restart policy or through Swarm. The policy on-failure is not enough
#   paused      the same, but it is paused now. It would lose its frozen state, and run
#   lost        it stays stopped
#   removed     it is deleted, because it was started with --rm
#   unstarted   the same, although it has not run yet
#   job         it is a job of gridtui
# A container in which `docker exec` runs something gets a second line, with the word `exec`.
list_docker_containers() {
    local format details states
    format='{{.Name}} {{.HostConfig.AutoRemove}} policy={{.HostConfig.RestartPolicy.Name}}'
    # Without this label, the value is empty, or the two words `<no value>`.
    format="$format"' swarm={{index .Config.Labels "com.docker.swarm.service.id"}}'
    details=$(inspect_containers docker "$format") || return 1
    states=$(list_docker_states) || return 1
    {
        printf '%s\n' "$states"
        printf '%s\n' "$details" | sort
    } | awk '
        $1 == "docker_state" { states[$2, $3] = 1 }
        $1 == "docker_state" && $2 == "unstarted" { print "unstarted", $3 }
        /^\// {
            name = substr($1, 2) # without its slash
            returns = ($3 ~ /=(always|unless-stopped)$/ || $4 ~ /^swarm=[0-9a-z]/)
            if (returns && !states["signalled", name]) print (states["paused", name] ? "paused" : "returns"), name
            else if (name ~ /^gridtui-/) print "job", name
            else print ($2 == "true" ? "removed" : "lost"), name
            if (states["exec", name]) print "exec", name
        }'
} 2>/dev/null

# Prints a text such as `ann's docker run` for each client of Docker that waits for a result. It fails when Docker
# restarts, even with live-restore. Those of services that restart with Docker, and of jobs in images, are left out.
list_docker_clients() {
    local pid unit verb
    print_facts process | awk '$4 == "docker" || $4 == "docker-compose" { print $1, $2 }' | while read -r pid unit; do
        # A guest has a Docker of its own.
        # shellcheck disable=SC3013
        [ "/proc/$pid/ns/pid" -ef /proc/self/ns/pid ] || continue
        if print_facts pulls | grep -qxF "docker.service $unit"; then
            continue
        fi
        verb=$(tr '\000' '\n' <"/proc/$pid/cmdline" | awk -v verbs="^($DOCKER_WORK)\$" '
            /^gridtui-/ && previous == "--name" { verb = ""; exit }
            verb == "" && $0 ~ verbs { verb = $0 }
            { previous = $0 }
            END { print verb }')
        if [ -n "$verb" ]; then
            printf "%s's docker %s\n" "$(stat -c %U "/proc/$pid")" "$verb"
        fi
    done | sort -u
} 2>/dev/null

# print_new_version PACKAGE
# Prints the version to which the package would be upgraded, without an epoch such as `5:`.
print_new_version() {
    if has_apt; then
        LC_ALL=C apt-cache policy "$1" | sed -n 's/^ *Candidate: \([0-9]*:\)\{0,1\}//p'
    else
        dnf -q -C repoquery --upgrades --latest-limit=1 --qf '%{version}\n' "$1"
    fi
} 2>/dev/null

# survives_docker_restart PACKAGE
# Succeeds if containers keep running while an upgrade of this package restarts Docker. That needs its setting
# live-restore. The manual's page "Live restore" supports it only for patch releases, such as from 28.0.1 to 28.0.4.
survives_docker_restart() {
    local package="$1" setting version
    setting=$(timeout 30 docker info --format '{{.LiveRestoreEnabled}} {{.ServerVersion}}' 2>/dev/null)
    [ "${setting%% *}" = true ] || return 1
    # The next daemon must have it too.
    if ! grep -qsE '"live-restore"[[:space:]]*:[[:space:]]*true' /etc/docker/daemon.json; then
        systemctl show -p ExecStart docker.service | grep -qE -e '--live-restore( |=true)' || return 1
    fi
    case $package in
        docker-ce | docker-ee | docker.io | docker | moby-engine) ;;
        *) return 0 ;; # Docker's own version stays
    esac
    version=$(print_new_version "$package" | sed q)
    [ "$(echo "$version" | cut -d . -f 1,2)" = "$(echo "${setting#* }" | cut -d . -f 1,2)" ]
}

# describe_docker_restart PACKAGE
# Prints the lines of list_interruptions for the containers of Docker, which this package restarts.
describe_docker_restart() {
    local package="$1" containers fate name survives=''
    if ! containers=$(list_docker_containers); then
        echo "work $package any containers (Docker does not answer)"
        return
    fi
    list_docker_clients | sed "s/^/work $package /"
    if [ -n "$containers" ] && survives_docker_restart "$package"; then
        survives=1
    fi
    printf '%s\n' "$containers" | while read -r fate name; do
        case $fate-$survives in
            # A job ends with the `docker run` that waits for it, which no restart of Docker leaves alive.
            job-*) echo "work $package a job of gridtui" ;;
            exec-*) echo "work $package a command in the container $name" ;;
            unstarted-*) echo "work $package the container $name (not yet started; --rm would delete it)" ;;
            returns-) echo "container $package $name" ;;
            paused-) echo "work $package the container $name (it is paused, and would come back running)" ;;
            lost-) echo "work $package the container $name (it would not start again)" ;;
            removed-) echo "work $package the container $name (--rm would delete it)" ;;
        esac
    done
}

# describe_unit_restart PACKAGE UNIT
# Prints a line `work` for each container that the unit's commands end, and do not start again.
describe_unit_restart() (
    set +f
    cd /proc/ || return
    print_container_evidence | judge_evidence uses | UNIT=$2 awk -v package="$1" '
        BEGIN { unit = ENVIRON["UNIT"] }
        index($0, "(" unit " runs ") {
            sub(/.* the container /, "")
            print "work", package, "the container", $1, "(" unit, "may delete it)"
        }
        index($0, "(" unit " stops it)") {
            sub(/.*[)]: /, "")
            print "work", package, "the container", $0, "(" unit, "stops it)"
        }'
)

# ---- the result

# Prints what an upgrade of each installed package would interrupt:
#   service PACKAGE UNIT     a service that it restarts
#   container PACKAGE NAME   a container that stops, and starts again
#   work PACKAGE TEXT        work that it would end. Such a package must wait
list_interruptions() {
    local busy package unit
    busy=$(list_busy_services)
    list_package_restarts | while read -r package unit; do
        echo "service $package $unit"
        # ENVIRON, unlike `awk -v`, keeps the backslashes in the name of a unit.
        printf '%s\n' "$busy" | UNIT=$unit awk -v package="$package" '
            $1 == ENVIRON["UNIT"] {
                $1 = "work " package
                print
            }'
        case $unit in
            docker.service) describe_docker_restart "$package" ;;
            # This unit stops and starts these containers. No other unit of podman touches any.
            podman-restart.service)
                timeout 30 podman ps --filter restart-policy=always --format "container $package {{.Names}}"
                ;;
        esac </dev/null
        if print_facts stops_containers | grep -qxF "$unit"; then
            describe_unit_restart "$package" "$unit" </dev/null
        fi
    done
} 2>/dev/null
