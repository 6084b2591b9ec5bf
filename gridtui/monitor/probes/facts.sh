# Prints a node's hardware, system and capabilities, once per connection. Start reading at `main`, below.
#
# facts.py parses the output. It sets $PROGRAMS (the programs to look for), and sends interfaces.sh, which defines
# print_interfaces, before this file.
# The script is sent as one line between single quotes: shell.py says what that requires.
# It runs at every login, so it uses the shell's built-in commands where possible. Errors are hidden, and a section
# simply stays empty if its file or program is missing.
# shellcheck disable=SC2086,SC2154

# begin_section NAME: print the line that starts a section. The text before it may lack its last newline.
begin_section() {
    echo
    echo "@gridtui-facts $1"
}

# Make the output independent of the user's environment. Set $time_limit to a prefix for programs that can hang.
prepare_shell() {
    set -f
    export LC_ALL=C
    PATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:/run/current-system/sw/bin:/usr/lib/wsl/lib:$PATH
    export PATH
    exec 2>/dev/null </dev/null

    time_limit=
    if timeout 5 true; then
        time_limit="timeout 5"
    fi
}

# Print the sections about the operating system, and about the virtual machine or container that it runs in.
print_system() {
    begin_section uname
    uname -n
    uname -r
    uname -m
    begin_section os
    cat /etc/os-release || cat /usr/lib/os-release
    begin_section boot
    cat /proc/sys/kernel/random/boot_id

    begin_section virt
    $time_limit systemd-detect-virt
    # The kind of confidential virtual machine, whose memory is encrypted.
    begin_section cvm
    $time_limit systemd-detect-virt --cvm
    begin_section container
    if [ -e /run/.containerenv ]; then
        echo podman
    elif [ -e /.dockerenv ]; then
        echo docker
    elif [ -e /run/systemd/container ]; then
        cat /run/systemd/container
    fi
}

# Print the vendor and the model. A PC has them in its DMI table, and a small board in its device tree.
print_product() {
    begin_section dmi
    for name in sys_vendor product_name product_version; do
        echo "$name=$(cat /sys/class/dmi/id/$name)"
    done
    begin_section board
    # The name in the device tree ends with NUL.
    tr -d "\\000" </proc/device-tree/model
}

# Print the model, features and number of the CPUs.
print_cpus() {
    begin_section cpu
    # x86 repeats some thirty lines for each CPU. Those about its model and its place are enough.
    fields="processor|model name|physical id|core id|cpu cores|siblings|Hardware|Model|cpu model|vendor_id|machine"
    fields="$fields|CPU implementer|CPU part|isa|uarch"
    grep -E "^($fields)[[:space:]]*:" /proc/cpuinfo
    begin_section flags
    grep -m 1 -E "^(flags|Features)[[:space:]]*:" /proc/cpuinfo

    # Print three counts: the cores, the cores again by the older name of the same file, and the sockets.
    # The CPUs of one core or socket have the same value in such a file, so count the different values.
    begin_section topology
    set +f
    for name in core_cpus_list thread_siblings_list physical_package_id; do
        cat /sys/devices/system/cpu/cpu[0-9]*/topology/$name | sort -u | wc -l
    done
    set -f
    begin_section online
    getconf _NPROCESSORS_ONLN
}

# Print the names of NVIDIA's cards, and `PATH:VALUE` for the files that identify graphics cards of any vendor.
print_gpus() {
    set +f
    begin_section nvidia
    if command -v nvidia-smi >/dev/null; then
        $time_limit nvidia-smi --query-gpu=name --format=csv,noheader
        # From 124 on, the status means that the time ran out. The driver also knows the names.
        if [ $? -ge 124 ]; then
            sed -n "s/^Model:[[:space:]]*//p" /proc/driver/nvidia/gpus/*/information
        fi
    fi
    begin_section pci
    # `.` matches each line that is not empty. With /dev/null as a further file, grep always prints the path.
    grep -s . /dev/null /sys/class/drm/card[0-9]/device/vendor /sys/class/drm/card[0-9]/device/device \
        /sys/class/drm/card[0-9]/device/product_name
    set -f
}

# Print those of the $PROGRAMS that are installed.
print_programs() {
    for program in $PROGRAMS; do
        if command -v $program >/dev/null; then
            echo $program
        fi
    done
}

# print_if_exists WORD PATH...: print WORD if one of the paths exists.
print_if_exists() {
    word=$1
    shift
    for path in "$@"; do
        if [ -e "$path" ]; then
            echo "$word"
            return
        fi
    done
}

# Print a word for each thing that the node has, or that the login may use.
# Passwordless sudo is not tested, because a failed attempt is logged and may be mailed to the administrator.
print_capabilities() {
    # A slash at the end of a path means that it must be a directory.
    print_if_exists systemd /run/systemd/system/
    print_if_exists cgroup2 /sys/fs/cgroup/cgroup.controllers
    if [ -r /var/run/docker.sock ] && [ -w /var/run/docker.sock ]; then
        echo docker.usable
    fi
    if [ -w /run/containerd/containerd.sock ]; then
        echo containerd.usable
    fi
    print_if_exists tpm /dev/tpmrm0 /dev/tpm0 /sys/class/tpm/tpm0
    if [ -r /dev/kvm ] && [ -w /dev/kvm ]; then
        echo kvm
    fi
    # Hardware for confidential computing: AMD's SEV, on a host and in a guest, and Intel's TDX and SGX.
    print_if_exists sev.host /dev/sev
    print_if_exists sev /dev/sev-guest
    print_if_exists sev-snp /dev/sev-guest
    print_if_exists tdx /dev/tdx_guest /dev/tdx-guest
    print_if_exists sgx /dev/sgx_enclave /dev/sgx/enclave
    # The kernel's pressure stall information.
    print_if_exists psi /proc/pressure/
    print_if_exists efi /sys/firmware/efi/
    print_if_exists kubernetes /var/lib/kubelet/
    if allows_user_namespaces; then
        echo userns
    fi
    if [ "$(id -u)" = 0 ]; then
        echo root
    fi
}

# Succeed if ordinary users may create user namespaces. The last two files exist only in some distributions.
allows_user_namespaces() {
    maximum=
    is_allowed=
    is_restricted=
    read -r maximum </proc/sys/user/max_user_namespaces
    read -r is_allowed </proc/sys/kernel/unprivileged_userns_clone
    read -r is_restricted </proc/sys/kernel/apparmor_restrict_unprivileged_userns
    [ "${maximum:-0}" != 0 ] && [ "${is_allowed:-1}" != 0 ] && [ "${is_restricted:-0}" = 0 ]
}

# Print all sections.
main() {
    prepare_shell
    print_system
    print_product
    print_cpus
    begin_section memory
    cat /proc/meminfo
    print_gpus
    begin_section programs
    print_programs
    begin_section net
    print_interfaces
    # The kernel's active security modules, such as AppArmor and Landlock. No other place is searched for Landlock,
    # because /proc/kallsyms has 10 MB, and the kernel's configuration is rarely readable.
    begin_section lsm
    cat /sys/kernel/security/lsm
    begin_section has
    print_capabilities
    begin_section shell
    echo "$SHELL"
    begin_section end
}

main
