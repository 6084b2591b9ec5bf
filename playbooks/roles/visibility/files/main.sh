# Made by gridtui (playbook visibility). Try: echo disks | sudo /usr/libexec/gridtui-visibility
# The caller names one of four fixed reports, so that disks are read less often than containers. Nothing else of the caller's is used.
PATH=/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin
export PATH LC_ALL=C
cd / || exit
for folder in /usr/local/sbin /usr/local/bin; do
    [ "$(find -H /usr/local $folder -prune \( ! -user root -o -perm /022 \) 2>&1)" ] || PATH=$PATH:$folder
done
# shellcheck disable=SC2034
as="env -i PATH=$PATH HOME=/root LC_ALL=C"
report=$(head -c 16)
exec </dev/null 2>/dev/null
case $report in
disks) report_disks ;;
docker) report_docker ;;
podman) report_podman ;;
space) report_space ;;
'') ;;
*) exit 2 ;;
esac
exit 0
