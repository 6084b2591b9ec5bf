# Signs the host key on standard input, and prints the certificate: sign CA NAME NAMES DAYS
# The role ssh runs it on the machine that runs the playbook.
#
#   CA      the private key file of the certificate authority, or its `.pub` if the private key is in the SSH agent
#   NAME    the node's name, which identifies the certificate
#   NAMES   the host names for which it is valid, separated by commas
#   DAYS    how long it is valid
set -eu
ca_file=$1
identity=$2
host_names=$3
days=$4

umask 077
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cat >"$folder/key.pub"

case $ca_file in
    *.pub) option=-U ;; # use the agent
    *) option=-q ;;     # be quiet
esac
# Backdated by an hour, because clients' clocks may be behind.
validity="-1h:+${days}d"
# -s signs with this key, and -h makes a certificate for a host. ssh-keygen writes it to key-cert.pub.
if ! ssh-keygen "$option" -s "$ca_file" -h -I "$identity" -n "$host_names" -V "$validity" "$folder/key.pub" \
    </dev/null >"$folder/log" 2>&1; then
    tail -n 1 "$folder/log" >&2
    exit 1
fi
cat "$folder/key-cert.pub"
