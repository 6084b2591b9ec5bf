# Print the keys that this controller trusts for a node, as lines of wanted.j2: known SSH_ARGUMENT... Connects to nothing.
set -uf
config=$(ssh -G "$@" 2>/dev/null </dev/null) || exit 0
option() { printf '%s\n' "$config" | grep -i "^$1 " | cut -d' ' -f2-; }

entries() {
    for file in $(option userknownhostsfile) $(option globalknownhostsfile); do
        case $file in \~/*) file=$HOME/${file#*/} ;; esac
        ssh-keygen -F "$1" -f "$file" 2>/dev/null
    done | grep -v '^#'
}

name=$(option hostkeyalias)
if [ -n "$name" ]; then
    entries "$name"
else
    entries "[$(option hostname)]:$(option port)" || entries "$(option hostname)"
fi | awk -v accepted=",$(option hostkeyalgorithms)," '
    $1 == "@cert-authority" { print "known", $4 }
    $1 !~ /^@/ && index(accepted, "," ($2 == "ssh-rsa" ? "rsa-sha2-512" : $2) ",") { print "known", $3 }'
