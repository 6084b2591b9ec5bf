# Prints the host keys that this machine trusts for a node: known SSH_ARGUMENT...
# The role ssh runs it on the machine that runs the playbook. It connects to nothing.
# Each line is `known KEY`, for templates/wanted.j2. The key is the node's, or that of a certificate authority.
set -uf
# With -G, ssh only prints the options that it would use, as lines such as `port 22`.
config=$(ssh -G "$@" 2>/dev/null </dev/null) || exit 0

# Prints the value that ssh would use for an option, from $config.
read_option() {
    local name="$1"
    printf '%s\n' "$config" | grep -i "^$name " | cut -d' ' -f2-
}

# Prints the lines for a host name in all known_hosts files. Fails if there are none.
list_entries() {
    local host="$1"
    local file
    for file in $(read_option userknownhostsfile) $(read_option globalknownhostsfile); do
        case $file in
            \~/*) file=$HOME/${file#*/} ;; # expand the tilde
        esac
        # -F finds the host's lines, even if the names are hashed. It adds comment lines, which grep removes.
        ssh-keygen -F "$host" -f "$file" 2>/dev/null
    done | grep -v '^#'
}

# Prints the lines of known_hosts for the node, under the name that ssh would look for.
list_entries_of_node() {
    local host_alias
    host_alias=$(read_option hostkeyalias)
    if [ -n "$host_alias" ]; then
        list_entries "$host_alias"
    else
        # known_hosts names a host as [HOST]:PORT, or just as HOST.
        list_entries "[$(read_option hostname)]:$(read_option port)" || list_entries "$(read_option hostname)"
    fi
}

# An entry is `HOST TYPE KEY`, or the same after a marker such as @cert-authority or @revoked.
# A host's own key counts only if ssh accepts its algorithm. An RSA key has the type ssh-rsa, but is used with an
# algorithm of another name.
list_entries_of_node | awk -v accepted=",$(read_option hostkeyalgorithms)," '
    $1 == "@cert-authority" { print "known", $4 }
    $1 !~ /^@/ {
        algorithm = ($2 == "ssh-rsa") ? "rsa-sha2-512" : $2
        if (index(accepted, "," algorithm ",")) print "known", $3
    }'
