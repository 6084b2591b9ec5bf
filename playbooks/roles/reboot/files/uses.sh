# shellcheck shell=sh disable=SC2016,SC3043 # the quoted programs are for awk; dash, bash and busybox have `local`
# Finds who or what uses this node. It is the one test for reboots, the reboot window, sleep and the node page.
#
# This file only defines things, and changes nothing. Callers put gpus.sh and judge.sh in front of it, and call
# list_uses, as root if they can. It may be sent without its comment lines and indentation.
#
# list_uses prints a line `KIND USER TEXT` for each use. USER is `-` for nobody in particular. The kinds are:
#   terminal, desktop, tunnel, process, gpu    what people have open or running
#   guest                   virtual machines and system containers that run; see list_guests
#   container               root's containers of Docker and podman that would not come back as they are after a boot
#   job, backlog, result    jobs that run, jobs that wait on this node, and results that nobody has fetched yet
#   inhibitor               a program that must not be interrupted
#   unknown                 running work may be hidden, so the node is not free
#   unseen                  job files or containers that only root can examine. This alone is no use of the node
#
# A "job" is one of gridtui's batch jobs. The "job runner" is gridtui's script that runs them on a node.
#
# It works in two steps. print_evidence collects facts as the following lines, and judge.sh judges them.
#   PID/FILE:TEXT           a line of /proc/PID/FILE
#   session ID KEY VALUE    a property of a login session of systemd
#   UID_MIN NUMBER          the first uid of people's accounts
#   transient UNIT          a service that was started with systemd-run, and so does not start again at boot
#   gpu PID, gpu used NUMBER, gpu hidden    see list_gpu_processes
#   claim NAME              a job that may be running; see list_claims
#   backlog USER, result USER, unseen USER  see list_job_files
#   container ..., engine ...   see list_root_containers
#   docker_state ..., docker_start ...      see list_docker_states
#   service UNIT ...        see describe_engine_services
#   complete                the last line

# list_uses [STATE_DIRECTORY]
# Prints a line for each use of this node. The argument is the login's XDG_STATE_HOME, where its job files are.
# It may be empty. The function is a subshell, because it changes the locale and the working directory.
list_uses() (
    state_directory=${1-}
    LC_ALL=C
    export LC_ALL
    # Process 1 belongs to root. It cannot be read if /proc hides the processes of other users.
    if [ ! -r /proc/1/stat ]; then
        echo 'unknown - cannot see the processes of other users without root'
    fi
    if ! print_evidence "$state_directory" | judge_evidence uses; then
        echo 'unknown - cannot list the processes'
    fi
    if has_inhibitor; then
        echo 'inhibitor - a program inhibits sleep or shutdown'
    fi
) 2>/dev/null

# Prints `TYPE MANAGER PID NAME` for each guest that runs, sorted by name. Fails if the processes cannot be listed.
# A "guest" is a virtual machine or a container with a system of its own, as opposed to those of Docker and podman.
#   TYPE      vm or container
#   MANAGER   proxmox, libvirt, lxd, incus, lxc, nspawn, virtualbox, qemu, or other
#   PID       the process of this node that runs the guest
#   NAME      may contain spaces. Proxmox's guests have their number too, as in `web (100)`
# It looks only at processes. So it needs no root, finds the guests of all users, and wakes no daemon.
# It does not need gpus.sh.
list_guests() (
    LC_ALL=C
    export LC_ALL
    [ -r /proc/1/stat ] || return 1
    cd /proc/ || return 1
    {
        print_processes
        echo complete
    } | judge_evidence guests
) 2>/dev/null

# Succeeds if a program has asked systemd to block sleep or shutdown. One that only delays them does not count.
has_inhibitor() {
    # A line names what is inhibited, such as `shutdown:sleep`, and ends in its mode: block, block-weak or delay.
    timeout 10 systemd-inhibit --list --no-legend | grep -qE '(sleep|shutdown).* block(-weak)? *$'
}

# print_evidence STATE_DIRECTORY
# Prints all the lines that the head of this file lists. It changes the working directory to /proc.
print_evidence() {
    local state_directory="$1"
    cd /proc/ || return
    print_processes
    print_sessions
    grep -s '^UID_MIN' /etc/login.defs
    list_transient_services
    list_gpu_processes | sed 's/^/gpu /'
    list_claims
    list_all_job_files "$state_directory"
    print_container_evidence
    echo complete
}

# search_processes FILE GREP_ARGUMENT...
# Runs grep on this file of each process, and prints `PID/FILE:TEXT`. The working directory must be /proc.
# grep names the process on each line, so no process can pose as another. Reading blocks if a process is stuck.
search_processes() {
    local file="$1"
    shift
    # -a reads binary files as text, -s ignores processes that have ended, and -H puts the file's name before each line.
    printf '%s\n' [0-9]*/"$file" | xargs timeout 10 grep -asH "$@"
}

# Prints the state, owner, login, cgroup and command line of each process.
print_processes() {
    # The empty pattern matches every line.
    search_processes stat ''
    search_processes status '^Uid:'
    search_processes loginuid ''
    search_processes cgroup -e '^0::' -e ':name=systemd:' # cgroups v2, and v1
    # A command line may be a whole script. Take the beginning of its first 16 lines, with spaces between the arguments.
    search_processes cmdline -m 16 '' | tr '\000' ' ' | cut -b -400
}

# Prints `session ID KEY VALUE` for four properties of each login session.
print_sessions() {
    # grep prints `/run/systemd/sessions/ID:KEY=VALUE`. sed replaces the directory, and turns `:` and `=` into spaces.
    grep -sH -e ^USER= -e ^CLASS= -e ^TYPE= -e ^STATE= /run/systemd/sessions/*[0-9] |
        sed 's/ /_/g; s|.*/|session |; s/[:=]/ /g'
}

# Prints `transient UNIT` for each service of the system or of a user that exists only until the next boot.
list_transient_services() {
    local path unit
    for path in /run/systemd/transient/*.service /run/user/*/systemd/transient/*.service; do
        unit=${path##*/}
        case $unit in
            *[!A-Za-z0-9@._\\-]*) ;; # not the name of a unit, or the pattern itself
            *) printf 'transient %s\n' "$unit" ;;
        esac
    done
}

# Prints the PID of each program on a GPU, and `used NUMBER` for each GPU that is busy without a known program.
# Prints `hidden` if only root could tell. The working directory must be /proc.
list_gpu_processes() {
    local gpu_uses
    # This prints `NUMBER PID`, `NUMBER used` or `NUMBER free` for each GPU, and `nvidia failed` if nvidia-smi fails.
    gpu_uses=$(list_gpu_uses)
    # Turn `NUMBER PID` into `PID`, and `NUMBER used` into `used NUMBER`. Drop all other lines.
    printf '%s\n' "$gpu_uses" | sed -n 's/^[0-9]* \([0-9]\)/\1/p; s/^\([0-9]*\) used$/used \1/p'

    case $gpu_uses in
        *'nvidia failed'*) list_cuda_processes ;;
    esac
}

# Prints the PID of each CUDA program without asking nvidia-smi, or `hidden` if this login is not root.
# After an update of the driver, nvidia-smi fails while CUDA programs go on. Each of them has mapped /dev/nvidia-uvm.
list_cuda_processes() {
    [ -e /dev/nvidia-uvm ] || return 0
    if [ "$(id -u)" = 0 ]; then
        # With -l, grep prints only `PID/maps`.
        search_processes maps -l nvidia-uvm | cut -d / -f 1
    else
        echo hidden
    fi
}

# Prints `claim NAME` for each claim: an empty file with which a job of gridtui reserves a share of this node.
# Its name is UID,KEY,USER,PID,START,CPUS,MEMORY,GPUS. The job runs as long as the process with this PID and start time
# does. See gridtui/jobs/runner/claims.sh.
list_claims() {
    local path name
    # The job runner uses /tmp if it cannot write to /dev/shm. GRIDTUI_CLAIMS overrides the directory.
    for path in "${GRIDTUI_CLAIMS:-/dev/shm/gridtui}"/*,* /tmp/gridtui/*,*; do
        name=${path##*/}
        case $name in
            *[!A-Za-z0-9,._+-]*) continue ;; # not the name of a claim, or the pattern itself
        esac
        if [ ! -s "$path" ]; then
            echo "claim $name"
        fi
    done
}

# list_state_directories STATE_DIRECTORY
# Prints `USER:DIRECTORY` for each place where a user may have job files. The argument is the login's own, or empty.
list_state_directories() {
    local state_directory="$1"
    # The local accounts with a real shell. Field 6 is the home, and field 7 the shell.
    awk -F : '$7 !~ /(nologin|false|sync|halt|shutdown)$/ { print $1 ":" $6 "/.local/state" }' /etc/passwd
    # The owners of the directories in /home, for accounts from LDAP.
    # stat prints `OWNER:/home/NAME/.local/state`.
    stat -c '%U:%n.local/state' /home/*/ | grep -v lost+found
    if [ -n "$state_directory" ]; then
        # Under sudo, the login is the user who has called sudo.
        printf '%s:%s\n' "${SUDO_USER:-$(id -un)}" "$state_directory"
    fi
}

# list_all_job_files STATE_DIRECTORY
# Runs list_job_files for each user. The argument is the login's own state directory, or empty.
list_all_job_files() {
    local state_directory="$1"
    local user directory
    # awk drops the lines whose directory it has seen before, and makes one word of a name such as `jane doe`.
    list_state_directories "$state_directory" |
        awk -F : -v OFS=: '!seen[$2]++ { gsub(/[ \\]/, "_", $1); print }' |
        while IFS=: read -r user directory; do
            list_job_files "$user" "$directory/gridtui/jobs"
        done
}

# list_job_files USER JOBS_DIRECTORY
# Prints the evidence in one user's job directory, whose layout is in gridtui/jobs/runner/__init__.py.
# That is `backlog USER` for each job that waits on this node, and the lines of describe_attempt.
# Prints `unseen USER` if this login may not look there.
list_job_files() {
    local user="$1"
    local jobs="$2"
    local visible="$jobs"
    local host boot_id path

    # Go up to the nearest directory that this login can see.
    until [ -e "$visible" ] || [ "$visible" = "${visible%/*}" ]; do
        visible=${visible%/*}
    done
    # If we cannot enter that directory, it may hide job files. Root does not report this: a directory that even root
    # cannot enter is on a file server, and does not depend on this node.
    if [ ! -x "$visible/" ] && [ "$(id -u)" != 0 ]; then
        echo "unseen $user"
    fi
    # Stop if the job directory itself is missing or hidden.
    [ "$visible" = "$jobs" ] || return 0

    read -r host </proc/sys/kernel/hostname
    read -r boot_id </proc/sys/kernel/random/boot_id
    # Each job that waits on this node is a file in backlog/QUEUE@HOST. Only those files have commas in their names.
    for path in "$jobs"/backlog/*@"$host"/*,*; do
        if [ -e "$path" ]; then
            echo "backlog $user"
        fi
    done
    # Each run of a job has a directory in spool.
    for path in "$jobs"/spool/*; do
        describe_attempt "$path" "$user" "$jobs" "$host" "$boot_id"
    done
}

# describe_attempt ATTEMPT USER JOBS_DIRECTORY HOST BOOT_ID
# Prints the evidence in the directory of an attempt, which is one run of a job. HOST and BOOT_ID are this node's.
# That is `result USER` if it has ended on this node, or a line like those of list_claims if it may still run.
describe_attempt() {
    local attempt="$1"
    local user="$2"
    local jobs="$3"
    local host="$4"
    local boot_id="$5"
    local pid start_time attempt_boot_id
    # The keeper is the process that supervises the attempt. Its file has `PID START_TIME SINCE BOOT_ID ...`.
    # The file `forgotten` means that the directory is being removed.
    if [ ! -f "$attempt/keeper" ] || [ -L "$attempt/keeper" ] || [ -e "$attempt/forgotten" ]; then
        return 0
    fi
    read -r pid start_time _ attempt_boot_id _ <"$attempt/keeper" || return 0

    if [ -e "$attempt/ended" ]; then
        # With a shared home, the attempt may have run on another node. A directory run/HOST@BOOT_ID names its node.
        # The result counts if no such directory exists, or if one names this node.
        # `set --` expands the pattern, so that $1 is its first match.
        set -- "$jobs/run/"*@"$attempt_boot_id"
        if [ ! -e "$1" ] || [ -e "$jobs/run/$host@$attempt_boot_id" ]; then
            echo "result $user"
        fi
    elif [ "$attempt_boot_id" = "$boot_id" ]; then
        # It has started since this boot. Of the eight fields of a claim, only USER, PID and START are needed.
        printf 'claim ,,%s,%s,%s,,,\n' "$user" "$pid" "$start_time"
    fi
}

# Prints the evidence about the containers of Docker and podman that root runs. The working directory must be /proc.
# An engine is asked only if it is at work, because the question would start Docker, and make podman create files.
print_container_evidence() {
    local containers
    containers=$(
        PATH=$PATH:/snap/bin
        if is_run_by_root dockerd; then
            if list_root_containers docker && ! list_docker_states; then
                echo 'engine docker failed'
            fi
        # With live-restore, containers go on without the daemon. The brackets keep grep from finding itself.
        elif is_run_by_root containerd-shim && search_processes cmdline -l 'namespace.mob[y]' | grep -q .; then
            echo 'engine docker failed'
        fi
        is_run_by_root conmon && list_root_containers podman
    )
    [ -n "$containers" ] || return 0
    printf '%s\n' "$containers" | sort
    if [ -d /run/systemd/system ]; then
        describe_engine_services
    fi
}

# is_run_by_root PROGRAM
# Succeeds if root runs this program on the node itself. A process inside a guest has several numbers in NSpid.
is_run_by_root() {
    local file
    for file in $(search_processes status -lx "Name:.$1"); do
        if grep -q '^Uid:.0[^0-9]' "$file" && ! grep -q '^NSpid:.[0-9]*[^0-9]' "$file"; then
            return 0
        fi
    done
    return 1
}

# list_root_containers ENGINE
# Prints `container ENGINE NAME ID IS_TEMPORARY policy=POLICY image=IMAGE LABELS` for each one that runs.
# LABELS is JSON. If there is no answer, it prints `engine ENGINE failed` for root, and else `engine ENGINE hidden`.
list_root_containers() {
    local engine="$1"
    local failure=failed
    local format
    command -v "$engine" >/dev/null || return 1
    [ "$(id -u)" = 0 ] || failure=hidden
    format="container $engine {{.Name}} {{.ID}} {{.HostConfig.AutoRemove}} policy={{.HostConfig.RestartPolicy.Name}}"
    format="$format image={{.Config.Image}} {{json .Config.Labels}}"
    # podman has a list for each user.
    if [ "$engine $failure" = "podman hidden" ] || ! inspect_containers "$engine" "$format"; then
        echo "engine $engine $failure"
        return 1
    fi
}

# Prints `docker_state STATE NAME` for the containers of Docker that lose something even if they have a restart policy:
#   exec        `docker exec` runs a command in it
#   paused      it would lose its frozen state, and run
#   signalled   it has got a signal from `docker kill`. Docker takes any signal for a stop, and then ignores the policy
#               unless-stopped (moby/moby#47792). Only a file that root can read says so
#   orphan      its service is no longer in the files of its Compose project
#   unstarted   it was created with --rm, and has not run yet. Docker deletes it at its own next start
# It also prints `docker_start NAME TICKS` for each: the clock ticks from the boot to its start.
# Fails if Docker does not answer.
list_docker_states() {
    local root format details name id pid paused policy commands health later=''
    root=$(timeout 20 docker info --format '{{.DockerRootDir}}') || return 1
    list_unstarted_containers || return 1
    list_orphans
    # `index` makes Docker use the names in its JSON, such as Id.
    format='{{.Name}} {{.Id}} {{.State.Pid}} {{.State.Paused}} ={{.HostConfig.RestartPolicy.Name}}'
    format="$format"' ={{range .ExecIDs}}{{.}},{{end}} {{if index .State "Health"}}checked{{end}}'
    details=$(inspect_containers docker "$format") || return 1
    [ -n "$details" ] || return 0
    printf '%s\n' "$details" | while read -r name id pid paused policy commands health; do
        name=${name#/}
        # The start is the 20th field after `PID (NAME) `; see proc_pid_stat(5).
        echo "docker_start $name $(sed 's/.*) //' "/proc/$pid/stat" | cut -d ' ' -f 20)"
        if [ "$paused" = true ]; then
            echo "docker_state paused $name"
        fi
        if [ "$policy" = =unless-stopped ] &&
            grep -qs '"HasBeenManuallyStopped":true' "$root/containers/$id/config.v2.json"; then
            echo "docker_state signalled $name"
        fi

        [ "$commands" != = ] || continue
        # A health check is such a command too, but is usually over three seconds later.
        if [ -n "$health" ]; then
            [ -n "$later" ] || later=$(sleep 3 && inspect_containers docker '{{.ExecIDs}}') || return 1
            printf '%s\n' "$later" | grep -qE "$(echo "${commands#=}none" | tr , '|')" || continue
        fi
        echo "docker_state exec $name"
    done
}

# Prints the lines `docker_state unstarted NAME`, except for the jobs of gridtui. Fails if Docker does not answer.
list_unstarted_containers() {
    local ids
    ids=$(timeout 20 docker ps -q --filter status=created) || return 1
    [ -n "$ids" ] || return 0
    # shellcheck disable=SC2086
    timeout 20 docker container inspect --format '{{.HostConfig.AutoRemove}} {{.Name}}' $ids |
        sed -n '/^true .gridtui-/d; s|^true /|docker_state unstarted |p'
}

# Prints the lines `docker_state orphan NAME`. It only searches the files for the name of the service as a key, because
# `docker compose config` would need the variables of whoever has started the project.
list_orphans() {
    local format='{{.Name}}' label name service files
    for label in service project.config_files; do
        format="$format {{with index .Config.Labels \"com.docker.compose.$label\"}}{{.}}{{end}}"
    done
    inspect_containers docker "$format" | while read -r name service files; do
        # The files have commas between them. Relative ones, from Compose 1, cannot be found.
        case $files in
            /*) ;;
            *) continue ;;
        esac
        # A file with `include` may get the service from another one. grep exits with 1 only if it has read all files.
        (
            set -f
            IFS=,
            # shellcheck disable=SC2086
            grep -qE "^([^#]*[[:space:]{,])?[\"']?($service|include)[\"']?[[:space:]]*:" $files
        )
        [ $? != 1 ] || echo "docker_state orphan ${name#/}"
    done
}

# inspect_containers ENGINE FORMAT
# Prints a line in this format for each container that runs. Fails if the engine does not answer.
inspect_containers() {
    local engine="$1"
    local format="$2"
    local ids
    ids=$(timeout 20 "$engine" ps -q) || return 1
    [ -n "$ids" ] || return 0
    # The engine also fails if one of them has just ended, and still prints the others. So go by its output.
    # shellcheck disable=SC2086
    timeout 20 "$engine" container inspect --format "$format" $ids | grep .
}

# Prints the names of the active services that run or call Docker or podman.
list_engine_services() {
    # systemctl prints a block of lines `KEY=VALUE` for each unit. A pattern matches only the units that are loaded.
    systemctl show --state=active -p Id -p ExecStart -p ExecStartPre -p ExecStartPost '*.service' | awk '
        BEGIN { RS = "" }
        /docker|podman/ && match($0, /(^|\n)Id=[^\n]*/) {
            unit = substr($0, RSTART, RLENGTH)
            sub(/\n?Id=/, "", unit)
            print unit
        }'
}

# starts_at_boot UNIT
# Succeeds if the default target pulls the unit in, directly or through other units.
# `systemctl is-enabled` will not do: the units of Quadlet are `generated`, and one service may require another.
starts_at_boot() {
    local unit="$1"
    # It may be masked.
    [ "$(systemctl show -p LoadState -- "$unit")" = LoadState=loaded ] || return 1
    # `enable --runtime` lasts only until the boot.
    [ "$(systemctl is-enabled -- "$unit")" != enabled-runtime ] || return 1
    systemctl list-dependencies --reverse --all --plain -- "$unit" | grep -qF " $(systemctl get-default)"
}

# Prints `service UNIT boots` or `service UNIT manual` for each service that runs or calls an engine.
# After that come its working directory as `folder PATH`, and each of its commands as `command TEXT`, or as
# `stop TEXT` if it runs when the service stops.
# `active TIME` and `exited TIME` say when it has started and when its command has ended, in µs since the boot.
describe_engine_services() {
    local unit start
    # podman-restart.service is inactive if it was enabled after the boot.
    for unit in $(list_engine_services) podman-restart.service; do
        start=manual
        starts_at_boot "$unit" && start=boots
        printf 'service %s %s\n' "$unit" "$start"
        # A command is shown as `ExecStart={ path=PROGRAM ; argv[]=COMMAND ; ignore_errors=...`.
        systemctl show -p WorkingDirectory -p ExecStart -p ExecStartPre -p ExecStartPost -- "$unit" |
            sed -n 's/^WorkingDirectory=!*/folder /p; s/^Exec.* argv\[\]=\(.*\) ; ignore_errors=.*/command \1/p'
        systemctl show -p ExecStop -p ExecStopPost -- "$unit" |
            sed -n 's/^ExecStop.* argv\[\]=\(.*\) ; ignore_errors=.*/stop \1/p'
        systemctl show -p ActiveEnterTimestampMonotonic -p ExecMainExitTimestampMonotonic -- "$unit" |
            sed -n 's/^ActiveEnter.*=/active /p; s/^ExecMainExit.*=/exited /p'
    done
}
