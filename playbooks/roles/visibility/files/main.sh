# Made by gridtui (playbook visibility). Try: echo disks | sudo /usr/libexec/gridtui-visibility
#
# This is the end of the script that a login may run with sudo. reports.sh comes before it, and defines the functions
# report_NAME. The caller names one of the fixed reports on standard input, so that disks can be read less often than
# containers. Nothing else from the caller is used. An unknown name gives the exit status 2.
PATH=/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin
export PATH LC_ALL=C
cd / || exit

# Succeeds if only root can change /usr/local and this directory in it. Some people hand them over to their login.
is_trusted_folder() {
    local folder="$1"
    local objections
    # find prints each of the two that has another owner, or that its group or others may write. An error counts too.
    objections=$(find -H /usr/local "$folder" -prune \( ! -user root -o -perm /022 \) 2>&1)
    [ -z "$objections" ]
}

for folder in /usr/local/sbin /usr/local/bin; do
    if is_trusted_folder "$folder"; then
        PATH=$PATH:$folder
    fi
done

# The reports put this in front of their programs, which thus get nothing of the caller's environment.
# shellcheck disable=SC2034
as="env -i PATH=$PATH HOME=/root LC_ALL=C"

# Read at most 16 bytes of the caller's input. The reports get none of it, and their errors are not shown.
report=$(head -c 16)
exec </dev/null 2>/dev/null
case $report in
    disks) report_disks ;;
    docker) report_docker ;;
    podman) report_podman ;;
    space) report_space ;;
    zfs) report_zfs ;;
    thin) report_thin ;;
    scrubs) report_scrubs ;;
    '') ;; # the caller only tests the sudo rule
    *) exit 2 ;;
esac
exit 0
