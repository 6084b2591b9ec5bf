# Compares, writes and removes manifests on a node. manifests.py appends a call of one function, and runs it as root.
#
# A manifest says what the last run of a playbook has left behind. It is a file with the playbook's name. Its first
# line is `DIGEST RUN_ID`, where the digest covers the playbook's files and variables. The other lines are the output
# of sha256sum for the files that the playbook manages.

# has_same_files MANIFEST_PATH
# Succeeds if all files that the manifest lists still have their checksums, or if it lists none.
has_same_files() {
    local manifest="$1"
    if [ "$(wc -l <"$manifest")" -eq 1 ]; then
        return 0
    fi
    tail -n +2 "$manifest" | sha256sum -c >/dev/null 2>&1
}

# compare_manifests DIRECTORY [NAME DIGEST]...
# Prints `same NAME RUN_ID` for each manifest that has the given digest, and whose files are unchanged.
compare_manifests() {
    local directory="$1"
    local name wanted_digest digest run
    shift
    cd "$directory" || return 0

    while [ $# -gt 1 ]; do
        name=$1
        wanted_digest=$2
        shift 2
        [ -f "$name" ] || continue
        read -r digest run <"$name" || continue
        if [ "$digest" = "$wanted_digest" ] && has_same_files "$name"; then
            echo "same $name $run"
        fi
    done
}

# write_manifest DIRECTORY NAME DIGEST RUN_ID FILE...
# Writes one manifest atomically. Files that do not exist are left out.
write_manifest() {
    local directory="$1"
    local name="$2"
    local digest="$3"
    local run="$4"
    local file
    shift 4
    umask 022
    mkdir -p "$directory" || return 1
    cd "$directory" || return 1

    {
        echo "$digest $run"
        for file; do
            if [ -f "$file" ]; then
                sha256sum -- "$file"
            fi
        done
    } >".$name.new" || return
    mv -f ".$name.new" "$name"
}

# remove_manifests DIRECTORY NAME...
# Removes the manifests of these playbooks.
remove_manifests() {
    local directory="$1"
    shift
    cd "$directory" || return
    rm -f -- "$@"
}
