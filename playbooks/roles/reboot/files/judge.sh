# shellcheck shell=sh disable=SC2016,SC3043 # the quoted programs are for awk; dash, bash and busybox have `local`
# Decides which of a node's processes, sessions and containers are uses of it. This file only defines things.
# uses.sh collects that evidence, describes its lines, and calls judge_evidence.
#
# The awk program has seven parts. The extra parameters of an awk function, after the wide gap, are its local variables.
# An array that is only tested with `in` is a set.

# Part 1: how to recognise the processes that are no use of the node. In these patterns, a dot stands for a quote or
# another character that would need an escape.
USES_AWK_PATTERNS='
    BEGIN {
        # OURS matches the command lines of gridtui and Ansible. What they have started is theirs too, until it
        # detaches. First come the shells that gridtui starts over SSH, among them the probe loop of the monitor.
        OURS = "(^|exec )/bin/sh -c .?(echo gridtui-begins|IFS= read -r s; eval|q=..cat.; eval|exec </dev/null)"
        # Scripts that are wrapped by `portable` of gridtui/ssh/quote.py.
        OURS = OURS "|printf %b ..1....? gridtui "
        # The log viewer, the job runner, and the Python process that runs the tasks of a playbook.
        OURS = OURS "|sh -s gridtui-logs|/gridtui/jobs/runner-|gridtui-worker"
        # The tasks of Ansible, also with Mitogen.
        OURS = OURS "|LC_GRIDTUI_RUN=|/AnsiballZ_|echo BECOME-SUCCESS-|sh -c .*python.* && sleep 0.? *$|^[^ ]*mitogen:"

        # Queries and custom checks of a monitor, and lists of updates. Their apt or dnf installs nothing.
        QUERIES = "^/bin/sh -s (-- )?gridtui-(query|reboot|users|updates (count|list|plan|wait))( |$)"
        OURS = OURS "|" QUERIES

        # `gridtui exec --sudo` runs the command of a person, although gridtui has started it.
        EXEC_SUDO = "^sudo .*sudo-runs-.*exec ..1. -c "

        # The names of programs that come with a login, and do no work of their own.
        PLUMBING = "^(systemd|.sd-pam.|sshd.*|dropbear|login|sudo|systemctl|a?getty"
        PLUMBING = PLUMBING "|(ssh|gpg)-agent|dirmngr|keyboxd|scdaemon|gnome-keyring-d"
        PLUMBING = PLUMBING "|dbus-.*|pulseaudio|pipewire.*|wireplumber|gvfs.*|at-spi.*|dconf-service"
        # Any command of rootless podman leaves one of these behind. A container has a conmon, which counts.
        PLUMBING = PLUMBING "|catatonit|podman pause)$"

        # The names of programs that serve the virtual machines of a user, without descending from them.
        GUEST_HELPERS = "^(libvirtd|virt[a-z]+d|swtpm|passt.*|VBox(SVC|XPCOMIPCD|NetDHCP|NetNAT))$"
    }
'

# Part 2 reads the evidence into arrays. stat, command, uid, has_login and cgroup are indexed by PID.
USES_AWK_READ='
    BEGIN {
        # The default, unless /etc/login.defs has UID_MIN.
        first_uid = 1000
        # The loginuid of a process that does not come from a login.
        NO_LOGIN_UID = "4294967295"
    }

    # Stores one line of /proc/PID/FILE. A name or a command line with line breaks comes in several lines.
    function read_process_line(pid, file, text) {
        if (file == "stat") {
            stat[pid] = stat[pid] text
        } else if (file == "cmdline") {
            command[pid] = command[pid] text " "
        } else if (file == "status") {
            uid[pid] = $2 "" # the line is `PID/status:Uid: REAL_UID ...`, and the "" makes the uid a string
        } else if (file == "loginuid") {
            has_login[pid] = (text != NO_LOGIN_UID)
        } else if (file == "cgroup") {
            # Keep the PATH of `ID:CONTROLLERS:PATH`. If cgroups v1 and v2 both have a path, the longer one says more.
            sub(/^[^:]*:[^:]*:/, "", text)
            if (length(text) > length(cgroup[pid])) cgroup[pid] = text
        }
    }

    # Stores the user of a claim, by the PID and the start time of its process. The first claim of a process counts.
    # The file name is UID,KEY,USER,PID,START,CPUS,MEMORY,GPUS.
    function read_claim(file_name,    fields, user, pid, start_time) {
        if (split(file_name, fields, ",") != 8) return
        user = fields[3]
        pid = fields[4]
        start_time = fields[5]
        if (!((pid, start_time) in claim_user)) claim_user[pid, start_time] = user
    }

    # PID/FILE:TEXT. The head of this file shows the formats of the other lines.
    match($0, "^[0-9]+/[a-z]+:") {
        split(substr($0, 1, RLENGTH - 1), pid_and_file, "/")
        read_process_line(pid_and_file[1], pid_and_file[2], substr($0, RLENGTH + 1))
        next
    }
    $1 == "session" {
        session_ids[$2] = 1
        session[$2, $3] = $4
    }
    $1 == "UID_MIN" { first_uid = $2 + 0 }
    $1 == "transient" { transient_units[$2] = 1 }
    $1 == "gpu" && $2 ~ /^[0-9]+$/ { gpu_pids[$2] = 1 }
    $1 == "gpu" && $2 == "used" { add_item("gpu - a GPU is in use, by its load or memory: number", $3) }
    $0 == "gpu hidden" { print "unknown - cannot see GPU programs without root, because nvidia-smi fails" }
    $1 == "claim" { read_claim($2) }
    $1 == "backlog" || $1 == "result" { job_counts[$1 " " $2]++ }
    $1 == "unseen" { add_item("unseen - only root can see the job results of", $2) }
    $1 == "complete" { is_complete = 1 }
'

# Part 3 builds the table of processes. It fills name, parent, cpu_ticks and terminal, which are indexed by PID, and
# the sets that mark_process describes.
USES_AWK_PROCESSES='
    # Adds a process to the table, from its `PID (NAME) STATE PARENT ...` in proc_pid_stat(5). Zombies are left out.
    # If it has made a claim, this counts a running job.
    function add_process(pid,    program, fields, start_time) {
        if (!(pid in uid) || !match(stat[pid], /[(].*[)]/)) return
        program = substr(stat[pid], RSTART + 1, RLENGTH - 2)
        gsub(/[^ -~]/, "?", program) # only printable characters
        split(substr(stat[pid], RSTART + RLENGTH), fields, " ") # from the state on
        if (fields[1] == "Z") return

        process_count++
        name[pid] = program
        parent[pid] = fields[2]
        add_terminal(pid, fields[5])
        cpu_ticks[pid] = fields[12] + fields[13] # in user mode and in the kernel
        start_time = fields[20]

        if ((pid, start_time) in claim_user) job_counts["job " claim_user[pid, start_time]]++
        mark_process(pid)
    }

    # Notes the terminal of a process, if it is a pseudo-terminal. These have the major device number 136.
    # Bits 8 to 19 of a device number are the major number. The bits below and above them form the minor number.
    function add_terminal(pid, device,    major, minor) {
        major = int(device / 256) % 4096
        minor = device % 256 + int(device / 1048576) * 256
        if (major == 136) terminal[pid] = "pts/" minor
    }

    # Adds a process to the sets to which it belongs, and reports it if it runs a job of Slurm or HTCondor.
    #   ours                this script, and processes of gridtui or Ansible, except those of `gridtui exec --sudo`
    #   queries             the queries among them, whose package managers install nothing
    #   login_servers       programs that accept logins. Not process 1, because every process descends from it
    #   package_managers    package managers that run as root
    #   cgroups_with_root   not PIDs, but the cgroups in which root has a process
    function mark_process(pid,    is_root) {
        is_root = (uid[pid] == "0")
        if (pid == self || (command[pid] ~ OURS && command[pid] !~ EXEC_SUDO)) ours[pid] = 1
        if (command[pid] ~ QUERIES) queries[pid] = 1
        if (name[pid] ~ /^(sshd.*|dropbear|login)$/ && pid != 1) login_servers[pid] = 1
        if (is_root) cgroups_with_root[cgroup[pid]] = 1
        if (is_root && is_package_manager(pid)) package_managers[pid] = 1

        # `slurmstepd infinity` always runs, and is no job.
        if (name[pid] ~ /^(slurmstepd|condor_starter)$/ && command[pid] !~ /infinity/) {
            add_item("job - a scheduler has jobs:", name[pid])
        }
    }

    function is_package_manager(pid) {
        if (name[pid] ~ /^(dpkg|apt|apt-get|dnf5?|dnf-automatic|yum|rpm|zypper|pacman)$/) return 1
        return command[pid] ~ "bin/unattended-upgrades? "
    }

    # Returns the process itself or its nearest ancestor that is in the set, or 0. The depth is limited, because a
    # reused PID could make a cycle.
    function find_above(pid, set,    depth) {
        for (depth = 0; depth < 200 && (pid in parent); depth++) {
            if (pid in set) return pid
            pid = parent[pid]
        }
        return 0
    }

    # Returns the name of the user with this uid, as one word, or the uid if it has no name.
    function find_user(id,    query, entry) {
        if (!(id in user_names)) {
            query = "getent passwd " id
            entry = id
            # This replaces the uid with the line NAME:PASSWORD:UID:..., if getent prints one.
            query | getline entry
            close(query)
            sub(/:.*/, "", entry)
            gsub(/ /, "_", entry)
            user_names[id] = entry
        }
        return user_names[id]
    }
'

# Part 4 finds the guests. It fills guest_type, guest_manager and guest_name, which are indexed by the PID of the
# process that runs the guest, and sorted_guests[1] to sorted_guests[guest_count] with those PIDs.
USES_AWK_GUESTS='
    BEGIN {
        # The programs that run one guest each. liblxc calls its process `[lxc monitor] DIRECTORY NAME`.
        QEMU = "^(qemu-system-.*|qemu-kvm|kvm)$"
        VIRTUALBOX = "^(VBoxHeadless|VirtualBoxVM|VBoxSDL)$"
        OTHER_HYPERVISORS = "^(vmware-vmx|firecracker|cloud-hypervisor)$"
        CONTAINER_RUNNERS = "^(lxc-start|lxc-execute|libvirt_lxc|systemd-nspawn)$"
        LXC_MONITOR = "^[[]lxc monitor[]] /"
    }

    function find_base_name(path) {
        sub("/+$", "", path)
        sub(".*/", "", path)
        return path
    }

    # Returns the program of a process, from its command line. The name in `stat` will not do: QEMU can change it, and
    # the kernel has threads that are called kvm.
    function find_program(pid,    words) {
        split(command[pid], words, " ")
        return find_base_name(words[1])
    }

    # Returns vm or container if this process runs a guest, and otherwise "".
    function find_guest_type(pid,    program) {
        program = find_program(pid)
        # libvirt starts QEMU without a machine to ask what it can do.
        if (program ~ QEMU && command[pid] !~ / -machine none/) return "vm"
        if (program ~ VIRTUALBOX || program ~ OTHER_HYPERVISORS) return "vm"
        if (program ~ CONTAINER_RUNNERS || command[pid] ~ LXC_MONITOR) return "container"
        return ""
    }

    # Fills whole_command[PID] for each guest, with a tab after each argument. The evidence has only the beginning.
    function read_guest_commands(    pid, files, query, line, path_parts, depth) {
        for (pid in guest_type) files = files " /proc/" pid "/cmdline"
        if (files == "") return
        query = "timeout 10 grep -asH -m 1 ." files " | tr \"\\000\" \"\\t\""
        while ((query | getline line) > 0) {
            if (!match(line, "/cmdline:")) continue
            depth = split(substr(line, 1, RSTART - 1), path_parts, "/")
            whole_command[path_parts[depth]] = substr(line, index(line, "/cmdline:") + length("/cmdline:"))
        }
        close(query)
    }

    # Returns the value of an option of a guest, or "". `options` is a pattern such as `-n|--name`.
    function find_option(pid, options,    value) {
        if (!match(whole_command[pid], "\t(" options ")[\t=]")) return ""
        value = substr(whole_command[pid], RSTART + RLENGTH)
        sub(/\t.*/, "", value)
        return value
    }

    # Returns the name in `-name [guest=]NAME[,OPTION=VALUE]...`, where a comma of the name is doubled; see qemu(1).
    function find_qemu_name(pid,    value, items, count, number) {
        value = find_option(pid, "--?name")
        gsub(/,,/, "\t", value)
        count = split(value, items, ",")
        for (number = 1; number <= count; number++) {
            value = items[number]
            gsub(/\t/, ",", value)
            if (sub(/^guest=/, "", value) || value !~ /=/) return value
        }
        return ""
    }

    function describe_qemu(pid,    proxmox_id) {
        guest_name[pid] = find_qemu_name(pid)
        guest_manager[pid] = "qemu"
        # Only the QEMU of Proxmox has the option -id; see config_to_command in its qemu-server.
        proxmox_id = find_option(pid, "-id")
        if (proxmox_id != "") {
            guest_manager[pid] = "proxmox"
            guest_name[pid] = guest_name[pid] " (" proxmox_id ")"
        } else if (whole_command[pid] ~ "/libvirt/qemu/") {
            guest_manager[pid] = "libvirt"
        } else if (match(whole_command[pid], "/(lxd|incus)/")) {
            guest_manager[pid] = substr(whole_command[pid], RSTART + 1, RLENGTH - 2)
        }
    }

    # Returns the host name in the configuration that Proxmox writes when it starts a container, or "".
    # See update_lxc_config in its pve-container.
    function read_lxc_host_name(id,    file, line, host_name) {
        file = "/var/lib/lxc/" id "/config"
        while ((getline line < file) > 0) {
            if (sub(/^lxc[.]uts[.]name *= */, "", line)) host_name = line
        }
        close(file)
        return host_name
    }

    function describe_lxc(pid,    words, count, host_name) {
        guest_manager[pid] = "lxc"
        guest_name[pid] = find_option(pid, "-n|--name")
        if (guest_name[pid] == "") {
            # The name is the last word of the monitor, and of `lxc-start NAME`.
            count = split(command[pid], words, " ")
            guest_name[pid] = words[count]
        }
        if (match(command[pid], "/(lxd|incus)/containers ")) {
            guest_manager[pid] = substr(command[pid], RSTART + 1, RLENGTH - length("//containers "))
        } else if (guest_name[pid] ~ /^[0-9]+$/) {
            # Proxmox gives LXC only the number of a container.
            guest_manager[pid] = "proxmox"
            host_name = read_lxc_host_name(guest_name[pid])
            if (host_name != "") guest_name[pid] = host_name " (" guest_name[pid] ")"
        }
    }

    # Without a name of its own, a machine is called like its directory or image; see systemd-nspawn(1).
    function describe_nspawn(pid) {
        guest_manager[pid] = "nspawn"
        guest_name[pid] = find_option(pid, "-[a-zA-Z]*M|--machine")
        if (guest_name[pid] != "") return
        guest_name[pid] = find_base_name(find_option(pid, "-[a-zA-Z]*[Di]|--directory|--image"))
    }

    # VirtualBox passes the name as a comment, and the UUID to --startvm. A person may pass the name to that.
    function describe_virtualbox(pid) {
        guest_manager[pid] = "virtualbox"
        guest_name[pid] = find_option(pid, "--?comment")
        if (guest_name[pid] == "") guest_name[pid] = find_option(pid, "-s|--?startvm")
    }

    # Sets the manager and the name of a guest. One without a name is called after its process.
    function describe_guest(pid,    program) {
        program = find_program(pid)
        if (program ~ QEMU) {
            describe_qemu(pid)
        } else if (program ~ VIRTUALBOX) {
            describe_virtualbox(pid)
        } else if (program ~ OTHER_HYPERVISORS) {
            guest_manager[pid] = "other"
        } else if (program == "systemd-nspawn") {
            describe_nspawn(pid)
        } else if (program == "libvirt_lxc") {
            guest_manager[pid] = "libvirt"
            guest_name[pid] = find_option(pid, "--name")
        } else {
            describe_lxc(pid)
        }
        if (guest_name[pid] == "") guest_name[pid] = program " (process " pid ")"
        gsub(/[\001-\037\177]/, "?", guest_name[pid]) # no control characters
    }

    # Inserts a guest into sorted_guests, by its name.
    function sort_guest(pid,    place) {
        place = ++guest_count
        while (place > 1 && guest_name[sorted_guests[place - 1]] "" > guest_name[pid] "") {
            sorted_guests[place] = sorted_guests[place - 1]
            place--
        }
        sorted_guests[place] = pid
    }

    # Finds the guests of this node. What runs inside one of them, even another guest, is only a part of it.
    function find_guests(    pid, type, candidates) {
        for (pid in name) {
            type = find_guest_type(pid)
            if (type != "") candidates[pid] = type
        }
        for (pid in candidates) {
            if (!find_above(parent[pid], candidates)) guest_type[pid] = candidates[pid]
        }
        read_guest_commands()
        for (pid in guest_type) {
            describe_guest(pid)
            sort_guest(pid)
            guest_owners[uid[pid]] = 1
        }
    }

    # Does this process run a guest, run in one, or serve one?
    function is_part_of_guest(pid) {
        if (name[pid] ~ GUEST_HELPERS && (uid[pid] in guest_owners)) return 1
        return find_above(pid, guest_type) != 0
    }
'

# Part 5 decides which processes are "work": something that a person has started, and that a reboot would end for good.
USES_AWK_WORK='
    # Is this the uid of a person? The range from 60578 to 65535 has greeters, dynamic users and `nobody`.
    function is_person(id) {
        return id >= first_uid && (id < 60578 || id > 65535)
    }

    # Returns the cgroup of a process, relative to top_cgroup, which is the cgroup of the whole node. In a container
    # with the top_cgroup /lxc/web/, the path /lxc/web/system.slice becomes /system.slice.
    function find_cgroup(pid,    path) {
        path = cgroup[pid]
        if (top_cgroup != "" && index(path, top_cgroup) == 1) return "/" substr(path, length(top_cgroup) + 1)
        return path
    }

    # Decides whether a process in a login session is work. `unit` is `session-ID.scope`, and `id` is the uid.
    # Nothing counts in a greeter, which is a login screen. In a background session, as of cron, only people count.
    function is_session_work(unit, id,    id_length, session_id, class) {
        id_length = length(unit) - length("session-") - length(".scope")
        session_id = substr(unit, length("session-") + 1, id_length)
        class = session[session_id, "CLASS"]
        if (class == "greeter") return 0
        return is_person(id) || class !~ /^background/
    }

    # Is this process work? The first rule that applies decides. The "user manager" is user@UID.service, which runs
    # the systemd services of one user.
    function is_work(pid,    path, unit, id, is_in_user_manager) {
        path = find_cgroup(pid)
        unit = path
        sub(".*/", "", unit) # the last part of the path
        id = uid[pid] + 0
        is_in_user_manager = (path ~ /user@/)

        if (name[pid] ~ PLUMBING || find_above(pid, ours)) return 0
        # Guests are reported by their names.
        if (is_part_of_guest(pid)) return 0
        # The units of the job runner. Its jobs are counted by their claims.
        if (unit ~ /^gridtui-(holder-|[0-9a-f]+[.])/) return 0
        if (unit ~ /^session-.*scope$/) return is_session_work(unit, id)
        # The containers and virtual machines of the system. They too are reported by their names.
        if (!is_in_user_manager && path ~ "/(docker[-/]|libpod|kubepods|lxc|(machine|qemu)[.]slice)") return 0
        # A login without a session of systemd.
        if ((pid in terminal) || find_above(pid, login_servers) || unit ~ /^sshd?[.@]/) return 1
        # The user services of a system account other than root.
        if (is_in_user_manager && id != 0 && !is_person(id)) return 0
        # What someone has started with systemd-run.
        if ((unit in transient_units) || unit ~ /^run-/) return 1
        # A service starts again at boot, so it is no work. But some services of root, such as cron, at and JupyterHub,
        # run the programs of people. Those programs are work, and share their cgroup with a process of root.
        if (unit ~ /[.]service$/) return is_person(id) && (cgroup[pid] in cgroups_with_root)
        # Anything else counts if it belongs to a person, or if it comes from a login.
        return is_person(id) || has_login[pid]
    }

    # Fills worker[PID] with the name of the user, for each process that is work and still runs a second later.
    # The pause keeps brief commands from counting. Every login runs some, also the logins of gridtui.
    function find_lasting_work(    pid, work, has_work) {
        for (pid in name) {
            if (is_work(pid)) {
                work[pid] = 1
                has_work = 1
            }
        }
        if (has_work) system("sleep 1")
        for (pid in work) {
            if (is_running(pid)) worker[pid] = find_user(uid[pid])
        }
    }

    function is_running(pid,    file, line, is_readable) {
        file = "/proc/" pid "/stat"
        is_readable = ((getline line < file) > 0)
        close(file)
        return is_readable
    }
'

# Part 6 finds the containers that are work, because nothing would start them again after a boot.
# One comes back if a service starts it, if Swarm or Kubernetes replaces it, or by its restart policy:
#   - Docker applies the policies `always` and `unless-stopped` when its daemon starts, so that must start at boot. Its
#     socket alone starts it only when someone calls it. See "Start containers automatically" in the manual of Docker.
#   - podman has no daemon. Its podman-restart.service starts the containers that the filter in its command selects.
#     That is the policy `always`, and in new releases also `unless-stopped`. See `--restart` in podman-run(1).
# The functions read the array `container`, which read_container fills.
USES_AWK_CONTAINERS='
    $1 == "container" { container_lines[++container_count] = $0 }
    $1 == "docker_state" { docker_states[$2, $3] = 1 }
    $1 == "docker_state" && $2 == "unstarted" {
        print "container - a reboot would delete the container", $3, "(--rm, not yet started)"
    }
    $1 == "docker_start" { docker_starts[$2] = $3 / 100 }
    $1 == "engine" && $3 == "hidden" { add_item("unseen - only root can see the containers of", $2) }
    $1 == "engine" && $3 == "failed" { print "unknown - cannot list the containers:", $2, "does not answer" }
    # The lines `folder`, `command`, `stop`, `active` and `exited` belong to the service before them.
    $1 == "service" {
        last_service = $2
        service_boots[$2] = ($3 == "boots")
    }
    $1 == "active" || $1 == "exited" { service_times[last_service, $1] = $2 / 1e6 }
    $1 == "folder" {
        sub("/$", "")
        service_folder[last_service] = substr($0, length("folder ") + 1)
    }
    # Keep the words of each command that can start a container, each between spaces, with a tab after the command.
    $1 == "command" {
        gsub(/[\t =;]+/, " ")
        can_start = $0 ~ / (run|create|start|restart|up)( |$)/
        if (can_start) service_commands[last_service] = service_commands[last_service] $0 " \t"
    }
    # The same for the commands of Compose that end the containers of a project, whoever has started them.
    ($1 == "command" || $1 == "stop") && /[ -]compose (.* )?(down|rm|stop|kill)( |$)/ {
        gsub(/[\t =;]+/, " ")
        service_stops[last_service] = service_stops[last_service] $0 " \t"
    }
    # And for the other commands that end containers. They name them.
    ($1 == "command" || $1 == "stop") && /(docker|podman) (container )?(rm|stop|kill) / {
        gsub(/[\t =;]+/, " ")
        service_named_stops[last_service] = service_named_stops[last_service] $0 " \t"
    }

    function read_container(line,    fields) {
        split(line, fields, " ")
        # Docker puts a slash before the name.
        sub("^/", "", fields[3])
        container["engine"] = fields[2]
        container["name"] = fields[3]
        container["id"] = substr(fields[4], 1, 12)
        container["is_temporary"] = (fields[5] == "true")
        container["policy"] = substr(fields[6], length("policy=") + 1)
        container["image"] = substr(fields[7], length("image=") + 1)
        container["labels"] = line
    }

    function has_state(state) {
        return container["engine"] == "docker" && ((state, container["name"]) in docker_states)
    }

    # Returns the value of a label of the container, or "".
    function find_label(label,    value) {
        if (!match(container["labels"], "\"" label "\":\"[^\"]*")) return ""
        value = substr(container["labels"], RSTART, RLENGTH)
        sub(/.*"/, "", value)
        return value
    }

    # Did the container start after the service had done its work? A command that goes on gets a minute for that.
    function is_later_than(service,    start, active, exited) {
        start = docker_starts[container["name"]]
        active = service_times[service, "active"]
        exited = service_times[service, "exited"]
        if (!active || container["engine"] != "docker") return 0
        return exited ? (start > active && start > exited) : (start > active + 60)
    }

    # Has the container no name of its own? The engines then choose one such as `brave_turing`.
    function is_anonymous() {
        return container["is_temporary"] && container["name"] ~ /^[a-z]+_[a-z]+[0-9]?$/
    }

    # Has somebody put this container in the place of the one with its name that a command of the service has started?
    function is_replacement(words, service) {
        # A command that stays attached would have ended with its container.
        if (!service_times[service, "exited"] && words !~ / (-[a-z]*d[a-z]*|--detach) /) return 0
        if (!is_later_than(service)) return 0
        # The container of the service starts late too, if it is restarted.
        return container["is_temporary"] || (words ~ / run / && !index(words, " " container["image"] " "))
    }

    # Is this command of Compose about the project of the container? Each word of the command is between spaces.
    function is_about_project(words, service,    project) {
        project = find_label("com.docker.compose.project.working_dir")
        if (project == "") return 0
        # The command may name a file in the folder of the project.
        if (project == service_folder[service] || index(words, " " project " ")) return 1
        gsub("/[^/ ]* ", " ", words)
        return index(words, " " project " ")
    }

    # Does this command of a service start the container?
    function is_start_command(words, service) {
        if (words ~ /[ -]compose /) {
            # People start further containers from the same file: with `run`, a profile, `--scale` or `-p`.
            if (find_label("com.docker.compose.oneoff") == "True" || is_later_than(service)) return 0
            if (has_state("orphan")) return 0
            return is_about_project(words, service)
        }
        if (is_replacement(words, service)) return 0
        # With --rm, there is nothing left to start after a boot, unless the service creates it again.
        if (words ~ / create / && words !~ / run /) {
            return container["is_temporary"] && index(words, " --name " container["name"] " ")
        }
        if (words !~ / run /) return !container["is_temporary"] && is_named_in(words)
        if (words ~ / --name /) return index(words, " --name " container["name"] " ")
        # A container without a name of its own is known only by its image, so it must be the only such one.
        if (!is_anonymous() || anonymous_counts[container["image"]] > 1) return 0
        return index(words, " " container["image"] " ")
    }

    function is_named_in(words) {
        return index(words, " " container["name"] " ") || index(words, " " container["id"])
    }

    function is_started_by(service,    commands, number) {
        # Quadlet and `podman generate systemd --new` set this label.
        if (find_label("PODMAN_SYSTEMD_UNIT") == service) return 1
        split(service_commands[service], commands, "\t")
        for (number in commands) {
            if (is_start_command(commands[number], service)) return 1
        }
        return 0
    }

    # Returns a service that starts the container, or "". It prefers one that starts at boot.
    function find_starting_service(    service, found) {
        for (service in service_boots) {
            if (!is_started_by(service)) continue
            if (service_boots[service]) return service
            found = service
        }
        return found
    }

    # Will the service start the container at boot, although somebody has recreated it since, as for a new image?
    function is_recreated_by(service,    commands) {
        commands = service_commands[service]
        if (!service_boots[service] || (commands service_stops[service]) ~ /--remove-orphans/) return 0
        if (find_label("com.docker.compose.oneoff") == "True" || has_state("orphan")) return 0
        if (find_label("com.docker.compose.container-number") + 0 > 1) return 0
        # `up` with nothing but options starts all of the project.
        return commands ~ / up( -[^ ]*)* \t/ || index(commands, " " find_label("com.docker.compose.service") " ")
    }

    # Returns a service that ends the container together with its Compose project, and does not start it again; or "".
    function find_stopping_service(    service) {
        for (service in service_stops) {
            if (is_about_project(service_stops[service], service) && !is_recreated_by(service)) return service
        }
        return ""
    }

    # Returns a service that stops or removes the container by its name, but has not started it; or "".
    # `verbs` is a pattern for the commands.
    function find_naming_service(verbs,    service, commands, number) {
        for (service in service_named_stops) {
            if (is_started_by(service)) continue
            split(service_named_stops[service], commands, "\t")
            for (number in commands) {
                if (commands[number] ~ " (" verbs ") " && is_named_in(commands[number])) return service
            }
        }
        return ""
    }

    # Returns by which command a service may delete the container, such as `web.service runs docker rm`; or "".
    function explain_deletion(    service) {
        service = find_stopping_service()
        if (service != "" && service_stops[service] ~ / (down|rm) /) return service " runs compose down"
        for (service in service_commands) {
            if (!has_state("orphan") || service_commands[service] !~ /--remove-orphans/) continue
            if (is_about_project(service_commands[service], service)) return service " runs compose --remove-orphans"
        }
        service = find_naming_service("rm")
        if (service != "") return service " runs " container["engine"] " rm"
        service = find_naming_service("stop|kill")
        if (service != "" && container["is_temporary"]) return service " runs " container["engine"] " stop"
        return ""
    }

    # Returns why the restart policy does not bring the container back, or "".
    function explain_policy(    policy, filter) {
        policy = container["policy"]
        # Docker starts it only if it has exited with an error at the shutdown, and podman never does.
        if (policy == "on-failure") return "the restart policy on-failure is not enough"
        if (policy != "always" && policy != "unless-stopped") return "no restart policy"
        if (has_state("signalled")) return "Docker took a signal for a stop; `docker restart` repairs that"
        # New releases of podman have the filter should-start-on-boot instead, which covers both.
        filter = service_commands["podman-restart.service"]
        if (container["engine"] == "podman" && filter ~ /restart-policy/ && !index(filter, policy)) {
            return "this podman ignores the restart policy " policy
        }
        return ""
    }

    # Returns why the engine of the container does not start at boot, or "". Without systemd, assume that it does.
    function explain_engine(    service) {
        service = "docker.service"
        if ("snap.docker.dockerd.service" in service_boots) service = "snap.docker.dockerd.service"
        if (container["engine"] == "podman") service = "podman-restart.service"
        if (!(service in service_boots) || service_boots[service]) return ""
        return service " is not enabled"
    }

    # Returns why the container stays stopped after a boot, or "". `service` starts it, but not at boot, or is "".
    function explain_stop(service,    reason) {
        if (find_label("(com.docker.swarm.service|io.kubernetes.pod).name") != "") return explain_engine()
        # The service stops it at the shutdown, which only `always` overrides.
        if (service != "" && container["policy"] != "always") return service " is not enabled"
        reason = explain_policy()
        return (reason != "") ? reason : explain_engine()
    }

    # Reports the container if it is work. One that would be deleted with its files is never left out of a long list.
    function add_container(    service, stopper, reason) {
        # The jobs of gridtui are counted by their claims.
        if (container["name"] ~ /^gridtui-(probe-|[0-9a-f]+[.])/) return
        # This one only holds a pod together, and starts with the other containers of the pod.
        if (container["engine"] == "podman" && container["name"] ~ /-infra$/) return
        if (has_state("exec")) add_item("container - a command runs in a container:", container["name"])
        if (has_state("paused")) add_item("container - a container is paused:", container["name"])
        service = find_starting_service()
        if (service != "" && service_boots[service]) return

        reason = explain_deletion()
        if (reason != "") {
            print "container - a reboot may delete the container", container["name"], "(" reason ")"
            return
        }
        stopper = find_stopping_service()
        if (stopper == "") stopper = find_naming_service("stop|kill")
        reason = explain_stop(service)
        if (reason == "" && stopper != "" && container["policy"] != "always") reason = stopper " stops it"
        if (reason == "") return
        if (container["is_temporary"]) {
            print "container - a reboot would delete the container", container["name"], "(--rm)"
        } else {
            add_item("container - a container would not start again after a reboot (" reason "):", container["name"])
        }
    }

    function add_containers(    number) {
        for (number = 1; number <= container_count; number++) {
            read_container(container_lines[number])
            if (is_anonymous()) anonymous_counts[container["image"]]++
        }
        for (number = 1; number <= container_count; number++) {
            read_container(container_lines[number])
            add_container()
        }
    }
'

# Part 7 prints the uses. It exits with 1 if the evidence is incomplete.
USES_AWK_REPORT='
    BEGIN {
        MAX_ITEMS = 4
        MAX_GUESTS = 8
    }

    # Adds an item to the output line with this beginning, such as `python` to `process ann runs`.
    # print_item_lines prints these lines. Each shows its first MAX_ITEMS different items.
    function add_item(beginning, item) {
        if ((beginning, item) in seen_items) return
        seen_items[beginning, item] = 1
        item_counts[beginning]++
        if (item_counts[beginning] == 1) {
            item_lists[beginning] = item
        } else if (item_counts[beginning] <= MAX_ITEMS) {
            item_lists[beginning] = item_lists[beginning] ", " item
        }
    }

    function print_item_lines(    beginning, line, left_out) {
        for (beginning in item_lists) {
            line = beginning " " item_lists[beginning]
            left_out = item_counts[beginning] - MAX_ITEMS
            if (left_out > 0) line = line " and " left_out " more"
            print line
        }
    }

    # Reports the package managers that run, except those of guests, and those that a query of gridtui has started.
    function add_package_managers(    pid) {
        for (pid in package_managers) {
            if (find_above(pid, queries) || is_part_of_guest(pid)) continue
            add_item("inhibitor - a package manager is running:", name[pid])
        }
    }

    # Fills the set tunnel_users. A connection that has never run a command is there to forward ports. Its sshd is
    # called `sshd: USER`, without `@TERMINAL` or `[priv]`. gridtui has such connections to a node through which it
    # reaches other nodes, so the users that gridtui is logged in as are left out.
    function find_tunnels(    pid, sshd_pid, our_uids, has_no_command, is_tunnel) {
        # The sshd above one of our processes runs with the uid of our login, even if that process runs as root.
        for (pid in ours) {
            sshd_pid = find_above(pid, login_servers)
            our_uids[uid[sshd_pid]] = 1
        }
        for (pid in name) {
            # A name from a directory may have spaces or an `@`.
            has_no_command = (command[pid] ~ /^sshd[a-z-]*: [^[]+$/ && command[pid] !~ /@(notty|pts|tty|internal)/)
            is_tunnel = (has_no_command && !is_part_of_guest(pid))
            if (is_tunnel && !(uid[pid] in our_uids)) tunnel_users[find_user(uid[pid])] = 1
        }
    }

    # Reports the programs and terminals in worker, which maps the PID of each work process to its user.
    # The program that has used the most CPU time is named first.
    function add_work(    pid, user, busiest) {
        for (pid in worker) {
            user = worker[pid]
            if (!(user in busiest) || cpu_ticks[pid] > cpu_ticks[busiest[user]]) busiest[user] = pid
        }
        for (user in busiest) add_item("process " user " runs", name[busiest[user]])
        for (pid in worker) {
            add_item("process " worker[pid] " runs", name[pid])
            if (pid in terminal) add_item("terminal " worker[pid] " has a terminal:", terminal[pid])
        }
    }

    # Reports the programs on GPUs. One that is not in the table of processes is only named by its PID.
    function add_gpu_programs(    pid, guest) {
        for (pid in gpu_pids) {
            guest = find_above(pid, guest_type)
            if (guest) {
                add_item("gpu - a guest uses a GPU:", guest_name[guest])
            } else if (pid in name) {
                add_item("gpu " find_user(uid[pid]) " uses a GPU:", name[pid])
            } else {
                add_item("gpu - a program uses a GPU: process", pid)
            }
        }
    }

    # Prints the line about the guests of one type and one owner, such as `guest ann runs 2 containers: db, web`.
    function print_guest_line(type, owner, count, names,    subject, verb) {
        subject = (type == "vm") ? "virtual machine" : "container"
        subject = (count == 1) ? "a " subject : count " " subject "s"
        verb = (count == 1) ? "is" : "are"
        if (count > MAX_GUESTS) names = names " and " (count - MAX_GUESTS) " more"
        if (owner == "-") {
            print "guest -", subject, verb, "running:", names
        } else {
            print "guest", owner, "runs", subject ":", names
        }
    }

    # Reports the guests. Those that do not run under the account of a person belong to nobody in particular.
    function print_guest_uses(    place, pid, owner, key, counts, names, type_and_owner) {
        for (place = 1; place <= guest_count; place++) {
            pid = sorted_guests[place]
            owner = is_person(uid[pid] + 0) ? find_user(uid[pid]) : "-"
            key = guest_type[pid] " " owner
            counts[key]++
            if (counts[key] == 1) {
                names[key] = guest_name[pid]
            } else if (counts[key] <= MAX_GUESTS) {
                names[key] = names[key] ", " guest_name[pid]
            }
        }
        for (key in counts) {
            split(key, type_and_owner, " ")
            print_guest_line(type_and_owner[1], type_and_owner[2], counts[key], names[key])
        }
    }

    # Prints the lines of the shell function list_guests.
    function print_guest_list(    place, pid) {
        for (place = 1; place <= guest_count; place++) {
            pid = sorted_guests[place]
            print guest_type[pid], guest_manager[pid], pid, guest_name[pid]
        }
    }

    # Prints a line for each graphical session of a user who has not logged out.
    function print_desktops(    id, is_graphical) {
        for (id in session_ids) {
            is_graphical = (session[id, "TYPE"] ~ /x11|wayland|mir/)
            if (is_graphical && session[id, "CLASS"] ~ /^user/ && session[id, "STATE"] != "closing") {
                print "desktop", session[id, "USER"], "has a desktop"
            }
        }
    }

    # Prints lines such as `backlog ann has 2 waiting jobs`. The keys of job_counts are `KIND USER`.
    function print_job_counts(    key, noun) {
        for (key in job_counts) {
            noun = "unfetched job result"
            if (key ~ /^job/) noun = "running job"
            if (key ~ /^backlog/) noun = "waiting job"
            if (job_counts[key] > 1) noun = noun "s"
            print key, "has", job_counts[key], noun
        }
    }

    function print_uses(    tunnel_user) {
        add_package_managers()
        find_tunnels()
        find_lasting_work()
        add_work()
        add_gpu_programs()
        add_containers()

        print_guest_uses()
        print_desktops()
        for (tunnel_user in tunnel_users) print "tunnel", tunnel_user, "has an SSH tunnel"
        print_item_lines()
        print_job_counts()
    }

    END {
        # The cgroup of the whole node is the one above that of process 1.
        top_cgroup = cgroup[1]
        sub(/init[.]scope$/, "", top_cgroup)
        for (process in stat) add_process(process)
        find_guests()

        if (question == "guests") {
            print_guest_list()
        } else {
            print_uses()
        }
        if (!is_complete || !process_count) exit 1
    }
'

# judge_evidence uses|guests
# Reads the lines of print_evidence, and prints the uses or the guests. Fails if the evidence is incomplete.
# The awk variable `self` is the PID of this shell, which is no use of the node.
judge_evidence() {
    local question="$1"
    local program="$USES_AWK_PATTERNS$USES_AWK_READ$USES_AWK_PROCESSES$USES_AWK_GUESTS"
    program="$program$USES_AWK_WORK$USES_AWK_CONTAINERS$USES_AWK_REPORT"
    awk -v self=$$ -v question="$question" "$program"
}
