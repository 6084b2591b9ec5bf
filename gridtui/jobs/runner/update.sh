# Make a workspace equal to a job's index, and take the job's results out of it. Unchanged files are not read.
# The index has a line `MODE TIME DIGEST ./NAME` for each file, directory and link (../workspaces/index.py).
# In all these lists, the byte \037 stands for a line break in a name.
STATUS_FORMAT='%.Z %i %s %f %.Y %n//' # no name ends with a slash, so join_lines can tell where it ends
decoded=''

# An environment belongs to the node. These awk functions know it by its pyvenv.cfg or conda-meta, as staging/ignore.py does.
AWK_FUNCTIONS='
    function get_name() { return substr($0, index($0, " ./") + 1) }
    function get_parent(name) { return sub("/[^/]*$", "", name) ? name : "" }
    function note_environment() { if (/\/(pyvenv[.]cfg|conda-meta)$/) { marker = get_name(); environments[get_parent(marker)] = marker } }
    function find_environment(name) {
        while (marker != "" && (name = get_parent(name)) != "") if (name in environments) return name
        return ""
    }
'

join_lines() { awk '{ line = line $0 } sub("//$", "", line) { print line; line = ""; next } { line = line "\037" }'; }
split_names() { tr '\n\037' '\0\n'; } # for xargs -0

decode_name() { # sets decoded
    case $1 in *[[:cntrl:]]*) decoded=$(printf %s. "$1" | tr '\037' '\n') decoded=${decoded%.} ;; *) decoded=$1 ;; esac
}

list_workspace() { # writes `listing`, with lines `CTIME INODE SIZE MODE MTIME ./NAME`
    { list_files >listing.new || { chmod -R u+rX root && list_files >listing.new; }; } && join_lines <listing.new >listing && rm listing.new
} 2>/dev/null

list_files() ( # of an environment's packages, only the records of their files
    cd root && find . \( -name __pycache__ -o -name .gridtui-uv \) -prune -o -name site-packages -type d -exec sh -c '
        [ -e "$1/../../../pyvenv.cfg" ] || [ -e "$1/../../../conda-meta" ] || exit
        stat -c "$0" "$1" "$1"/*.dist-info/RECORD; :' "$STATUS_FORMAT" {} \; -prune -o ! -path . -exec stat -c "$STATUS_FORMAT" {} +
)

update_workspace() { # the digests of the index's parts. An interruption leaves files that differ from the manifest, which is harmless
    local part status objects="$home/cache/objects"
    remove_trees new
    { mkdir -p root new && : >>manifest && list_workspace; } || fail_update
    if ! for part; do echo "$part  $part"; done | (cd "$objects" && sha256sum -c - && cat "$@" >&4) 4>index >/dev/null 2>&1; then
        (cd "$objects" && rm -f "$@")
        echo "an input is missing in the node's cache" >&2
        exit 66
    fi
    plan_update >plan || fail_update
    if [ ! -s plan ]; then
        :
    elif python3 -I -S -c 'import hashlib' 2>/dev/null; then
        python3 -I -S -c "$APPLY_PLAN" "$objects" <plan
    else
        (apply_plan "$objects") <plan
    fi || {
        status=$?
        remove_damaged_objects "$objects" <plan
        exit "$status"
    }
    cut -d ' ' -f 2- touched | split_names | (cd root && xargs -0 -r stat -c "$STATUS_FORMAT" 2>/dev/null) | join_lines | awk "$AWK_FUNCTIONS"'
        FILENAME == "touched" { digests[get_name()] = $1; next }
        { print digests[get_name()], $0 >>"manifest.new"; delete digests[get_name()] }
        END { for (name in digests) print "?", name }' touched - >absent || fail_update
    mv manifest.new manifest || fail_update
}

# A plan stops at its first damaged content. Without this, each further one would cost the job another attempt.
remove_damaged_objects() ( # the cache's objects. Reads a plan
    cd "$1" || exit
    awk '$1 == "fetch" || $1 == "try" { print substr($4, index($4, ":") + 1) }' | sort -u | xargs -r sha256sum |
        awk '$1 "" != $2 "" { print $2 }' | xargs -r rm -f
) 2>/dev/null

# CMake stores absolute paths. In another workspace, it would build the sources of the first and report success.
unconfigure_cmake() { # the build folders in the workspace
    local path
    for path; do
        grep -qs '^CMAKE_HOME_DIRECTORY:.*/gridtui/workspaces/' "workspace/root$path/CMakeCache.txt" || continue
        ! grep -qF "CMAKE_HOME_DIRECTORY:INTERNAL=$(cd -P workspace && pwd)/" "workspace/root$path/CMakeCache.txt" || continue
        find "workspace/root$path" -depth -name CMakeFiles -type d -exec sh -c 'cd "${1%/*}" &&
            rm -rf CMakeFiles CMakeCache.txt CTestTestfile.cmake &&
            grep -ls "CMAKE generated file" Makefile build.ninja | xargs rm -f' sh {} \; 2>/dev/null
        printf '%s\n' "$path" >>workspace.unconfigured
        log_warning "${path##*/}/ was configured in another workspace, so here it lacks CMakeCache.txt, CMakeFiles/ and each generated Makefile, build.ninja and CTestTestfile.cmake; to build, run cmake again"
    done
}

keep_cmake_files() { # the attempt's directory. What unconfigure_cmake has removed counts as deleted only if the job has configured again
    local path
    [ -e "$1/workspace.unconfigured" ] || return 0
    while IFS= read -r path; do
        if [ ! -d "root$path" ] || [ -e "root$path/CMakeCache.txt" ]; then continue; fi
        { grep -vF -e "- .$path/" changes || [ $? = 1 ]; } >changes.new && mv changes.new changes || return
    done <"$1/workspace.unconfigured"
}

warn_of_absent() { # the project's path in the workspace
    [ -s workspace/absent ] || return 0
    log_warning "$(top=.$1/ awk '{ name = substr($0, length(ENVIRON["top"]) + 3); sub("/.*", "/", name) }
        !seen[name]++ && ++count <= 3 { names = names (count > 1 ? ", " : "") name }
        END { printf "this workspace lacks %d products of earlier runs, in %s: over 1 GB of ignored ones are not sent", NR, names }
        ' workspace/absent); fix: run on the node that has made them, or add --data DIR"
}

fail_update() {
    echo "cannot update the workspace$(explain_write_error)" >&2
    exit 73
}

# A step is `ACTION MODE TIME NUMBER:DIGEST ./NAME`. Contents are fetched first, so a file that was renamed need not be sent.
plan_update() { # prints the steps. Writes the lines of the manifest that stay, and `DIGEST ./NAME` of the others to `touched`
    : >manifest.new && : >touched && awk "$AWK_FUNCTIONS"'
        function add(phase, text) { steps[phase, ++counts[phase]] = text }
        function plan_entry(number,    name, digest, is_optional, old, whole) {
            name = get_name(); digest = $3; is_optional = sub(/^[?]/, "", digest); split(listed[name], old, " ")
            whole = substr($2, 1, index($2, ".") - 1)
            if ($1 ~ /^4/) {
                if (old[5] !~ /^4/) add(3, "remove 0 0 - " name)
                add(old[5] ~ /^4/ ? 2 : 4, "directory " $1 " 0 - " name)
            } else if (old[1] != digest "" || substr(old[5], 1, 1) != substr($1, 1, 1)) {
                add(1, (is_optional ? "try " : "fetch ") $1 " " $2 " " number ":" digest " " (digest in sources ? sources[digest] : name))
                if (old[5] ~ /^4/ || is_optional) add(3, "remove 0 0 - " name)
                add(5, "place 0 0 " number ":" digest " " name)
            } else if (old[5] != $1 "" || old[6] != $2 "" && old[6] != whole "" && old[6] != whole ".000000000") {
                add(5, "adjust " $1 " " $2 " - " name)
            }
            delete listed[name]
            print digest, name >>"touched"
        }
        # Most files are unchanged. Two lookups show that: of their status in the manifest, and of their line of the index.
        FILENAME == "manifest" { at = index($0, " "); recorded[substr($0, at + 1)] = substr($0, 1, at - 1); next }
        FILENAME == "listing" {
            note_environment(); digest = $4 ~ /^4/ || !($0 in recorded) ? "-" : recorded[$0]
            if (digest != "-") delete recorded[$0]
            present[$4 " " ($4 ~ /^8/ ? $5 : 0) " " digest " " get_name()] = digest " " $0
            next
        }
        $0 in present { print present[$0] >>"manifest.new"; kept[++kept_count] = $0; delete present[$0]; next }
        { wanted[++count] = $0; if ($3 != "-") is_needed[substr($3, length($3) - 63)] = 1 }
        END {
            for (i = 1; i <= kept_count; i++) if (substr(kept[i], index(kept[i], " ./") - 64, 64) in is_needed) { $0 = kept[i]; sources[$3] = get_name() }
            for (line in recorded) if (recorded[line] != "-") { $0 = line; was_sent[get_name()] = 1 }
            for (line in present) { $0 = present[line]; listed[get_name()] = $0; if ($1 != "-") was_sent[sources[$1] = get_name()] = 1 }
            for (i = 1; i <= count; i++) { $0 = wanted[i]; plan_entry(i) }
            for (name in environments) for (; name != ""; name = get_parent(name)) shelters[name] = 1
            for (name in listed) {
                if (name in shelters || !(name in was_sent) && find_environment(name) != "") print listed[name] >>"manifest.new"
                else if (!(get_parent(name) in listed) || get_parent(name) in shelters || find_environment(name) != "") add(3, "remove 0 0 - " name)
            }
            for (phase = 1; phase <= 5; phase++) for (i = 1; i <= counts[phase]; i++) print steps[phase, i]
        }' manifest listing index
}

apply_plan() { # the cache's objects. For nodes without Python, at several processes per file
    local action mode time item name path source status
    while IFS= read -r name; do
        action=${name%% *} name=${name#* } mode=${name%% *} name=${name#* } time=${name%% *} name=${name#* }
        decode_name "${name#* }"
        item=${name%% *} path=root/$decoded
        case $action in
            fetch | try)
                for source in "$1/${item#*:}" "$path" ''; do
                    [ "$source" ] || break
                    if [ ! -f "$source" ] || [ -L "$source" ]; then continue; fi
                    cp --reflink=auto "$source" "new/$item" 2>/dev/null || cp "$source" "new/$item" || fail_update
                    [ "$(sha256sum <"new/$item")" != "${item#*:}  -" ] || break
                    rm -f "new/$item" "$1/${item#*:}"
                done
                [ "$source" ] || [ "$action" = try ] || { echo "an input is missing in the node's cache" >&2; exit 66; }
                [ "$source" ] || continue
                case $mode in
                    a*) source=$(cat "new/$item" && echo .) && ln -sf -- "${source%.}" "new/$item" ;;
                    *) adjust_file "new/$item" "$mode" "$time" ;;
                esac
                ;;
            remove) remove_trees "$path" ;;
            directory) mkdir -p "$path" && adjust_file "$path" "$mode" ;;
            place) if [ -e "new/$item" ] || [ -L "new/$item" ]; then { [ ! -L "$path" ] || rm "$path"; } && mv -f "new/$item" "$path"; fi ;;
            adjust) adjust_file "$path" "$mode" "$time" ;;
        esac
        status=$?
        [ $status = 0 ] || fail_update
    done
}

adjust_file() { # path, mode, optional time. busybox takes only whole seconds
    chmod "$((0x$2 >> 6 & 7))$((0x$2 >> 3 & 7))$((0x$2 & 7))" "$1" || return
    [ -z "${3-}" ] || touch -d "@$3" "$1" 2>/dev/null || touch -d "@${3%.*}" "$1"
}

APPLY_PLAN='
import fcntl, hashlib, os, sys
def fetch(source, target, digest):
    if os.path.islink(source) or not os.path.isfile(source):
        return False
    with open(source, "rb") as old, open(target, "w+b") as new:
        try:
            fcntl.ioctl(new, 0x40049409, old.fileno())  # a reflink: ioctl_ficlone(2)
            reader = new
        except OSError:
            reader = old
        found = hashlib.sha256()
        for chunk in iter(lambda: reader.read(1 << 20), b""):
            found.update(chunk)
            if reader is old:
                new.write(chunk)
    if found.hexdigest().encode() != digest:
        os.unlink(target)
        if not source.startswith(b"root/"):
            os.unlink(source)
    return os.path.exists(target)
def adjust(path, mode, time):
    os.chmod(path, mode & 0o777)
    os.utime(path, ns=(int(time.replace(b".", b"")),) * 2)
def apply(action, mode, time, item, name):
    mode, new, path, digest = int(mode, 16), b"new/" + item, b"root/" + name, item[-64:]
    if action in (b"fetch", b"try"):
        if not fetch(os.fsencode(sys.argv[1]) + b"/" + digest, new, digest) and not fetch(path, new, digest):
            return action == b"try" or sys.exit("an input is missing in the node\x27s cache")
        if mode < 0xA000:
            return adjust(new, mode, time)
        target = open(new, "rb").read()
        os.unlink(new)
        os.symlink(target, new)
    elif action == b"remove" and os.path.isdir(path) and not os.path.islink(path):
        os.chmod(path, 0o700)
        for child in os.listdir(path):
            apply(action, b"0", time, item, name + b"/" + child)
        os.rmdir(path)
    elif action == b"remove" and os.path.lexists(path):
        os.unlink(path)
    elif action == b"directory":
        os.makedirs(path, exist_ok=True)
        os.chmod(path, mode & 0o777)
    elif action == b"place" and os.path.lexists(new):
        os.rename(new, path)
    elif action == b"adjust":
        adjust(path, mode, time)
try:
    for line in sys.stdin.buffer:
        apply(*line[:-1].replace(b"\x1f", b"\n").split(b" ", 4))
except OSError as error:
    sys.exit("cannot update the workspace: " + error.strerror)
'

accept_workspace() ( # what is there now will not count as a result
    cd -P workspace && list_workspace && awk "$AWK_FUNCTIONS"'
        FILENAME == "manifest" { digests[substr($0, length($1) + 2)] = $1; next }
        { print ($0 in digests ? digests[$0] : "-"), $0 }' manifest listing >manifest.new && mv manifest.new manifest
)

leave_workspace() { # whether the job may have begun: copies its results to where unnest_work expects them, and frees the workspace
    local folder
    unlink_data
    folder=$(readlink work) folder=${folder#"$(cd -P workspace && pwd)"/}
    if [ -z "$1" ] || [ "${folder#root/}" = "$folder" ]; then
        [ ! -L work ] || { rm work && mkdir work; }
    elif (copy_results); then
        ln -sfn "$folder" work
    else
        # Probably the disk is full. Renaming needs no space.
        remove_own_files workspace/root "$(stat -c %.Z tmp/.gridtui)"
        remove_trees root workspace.changes workspace/manifest tmp/.gridtui
        [ ! -d workspace/root ] || { mv workspace/root root && remove_environments root; }
        ln -sfn "$folder" work
    fi
    rm -f workspace
} 2>/dev/null

# These are no results, and may not enter the project, so they would stay on the node until someone fetches them.
remove_own_files() { # a workspace's files, the time of the start. Of a repository from workspaces/git.py, what the job has written stays
    local repository
    find "$1" -name .gridtui-uv -prune -exec rm -rf {} +
    find "$1" -type d -name .git -prune ! -path "*$nl*" | while IFS= read -r repository; do
        [ -f "$repository/gridtui" ] || continue
        rm -f "$repository/index"
        # We write neither loose objects nor logs. So the job's commits also stay if the clock was set back.
        find "$repository" -type f ! -path "*$nl*" ! -path '*/.git/objects/??/*' ! -path '*/.git/logs/*' -exec stat -c '%.Z %n' {} + |
            awk -v start="$2" '$1 + 0 < start + 0 { print substr($0, length($1) + 2) }' | tr '\n' '\0' | xargs -0 -r rm -f
        find "$repository" -depth -type d -exec rmdir {} +
    done
}

# The file `workspace.changes` has these records, each ended by NUL: `= TIME` of the start, `+ MODE TIME ./NAME`, `- ./NAME`,
# `? ./NAME` for an optional file that the job did not get, `@ ./NAME` followed by the target of that link,
# `! INODE TIME PATH` for a file that has changed outside the workspace, and `* FOLDER` followed by the changed files of a data set.
copy_results() {
    local attempt="$PWD" start name
    start=$(stat -c %.Z tmp/.gridtui)
    remove_trees root
    [ -z "$start" ] || { list_changed_paths; list_changed_data; } >workspace.notes
    mkdir root && cd -P workspace && list_workspace && compare_workspace "$start" >changes && keep_cmake_files "$attempt" || return
    cd root || return
    if [ -s ../copied ]; then
        split_names <../copied | xargs -0 -r sh -c 'for name; do [ -r "$name" ] || [ -L "$name" ] || chmod u+r "$name"; done' sh
        split_names <../hashed | xargs -0 -r sha256sum >../sums &
        split_names <../copied | xargs -0 sh -c 'set -- -RpP --parents "$@" "$0"; cp --reflink=auto "$@" || cp -f "$@"' "$attempt/root"
        set -- $?
        wait $!
        [ "$1" = 0 ] || return
    fi
    [ ! -s ../created ] || split_names <../created | (cd "$attempt/root" && chmod -R u+rwX . && xargs -0 mkdir -p) || return
    [ ! -s ../absent ] && [ ! -s ../changes ] && [ ! -s ../created ] && [ ! -s "$attempt/workspace.notes" ] || {
        echo "= $start" | cat - ../absent ../changes | split_names
        cat "$attempt/workspace.notes"
        while IFS= read -r name; do decode_name "$name" && printf '@ %s\0%s\0' "$decoded" "$(readlink "$decoded")"; done <../links
    } >"$attempt/workspace.changes" || return
    cd .. && : >>sums && awk "$AWK_FUNCTIONS"'
        FILENAME == "sums" { digests[get_name()] = $1; next }
        { print (get_name() in digests ? digests[get_name()] : "-"), $0 }' sums touched >>manifest.new && mv manifest.new manifest
    rm -f listing changes copied hashed created links touched sums
    return 0
}

compare_workspace() { # the time of the start: prints the changes, and sorts the names into lists
    local list
    for list in manifest.new copied hashed created links touched; do : >$list || return; done
    awk -v start="$1" "$AWK_FUNCTIONS"'
        function copy(name) { if (!(name in is_copied)) print name >>"copied"; is_copied[name] = 1 }
        FILENAME == "manifest" { at = index($0, " "); digests[substr($0, at + 1)] = substr($0, 1, at - 1); next }
        { note_environment() }
        $0 in digests { print digests[$0], $0 >>"manifest.new"; delete digests[$0]; next }
        { others[++other_count] = $0 }
        END {
            for (line in digests) { $0 = digests[line] " " line; recorded[get_name()] = $0 }
            for (i = 1; i <= other_count; i++) {
                $0 = others[i]; name = get_name(); line = name in recorded ? recorded[name] : ""; split(line, old, " ")
                if (substr(old[5], 1, 1) == substr($4, 1, 1)) delete recorded[name]; else line = ""
                # A sandbox changes the ctime too, but before the job starts (files.sh).
                is_same = substr(line, length(old[1] old[2]) + 3) == substr($0, length($1) + 2) && $1 + 0 < start + 0
                if (line != "" && (is_same || $4 ~ /^4/)) print old[1], $0 >>"manifest.new"
                else { changed[++count] = $0; was_sent[name] = old[1] ~ /^[0-9a-f]/ }
            }
            for (name in recorded) if (name !~ "/(__pycache__|site-packages)(/|$)") print "-", name
            for (i = 1; i <= count; i++) {
                $0 = changed[i]; name = get_name(); environment = was_sent[name] ? "" : find_environment(name)
                print >>"touched"
                # `git status` rewrites the index of the repository that workspaces/git.py has made.
                if (name ~ "/[.]git/index$" && (getline line <("root/" get_parent(name) "/gridtui")) >= 0) continue
                if (environment != "") {
                    if ($4 !~ /^8/) continue
                    if (environments[environment] !~ /conda-meta$/) copy(environments[environment])
                    else if (substr(name, length(environment) + 2) ~ "^(s?bin|lib[^/]*|include|share|etc|man|ssl|conda-meta|compiler_compat|[^/]*-linux-gnu)/") continue
                }
                if ($4 ~ /^4/) { print name >>"created"; continue }
                if ($4 !~ /^[8a]/) continue
                print "+", $4, $5, name
                copy(name)
                if ($4 ~ /^a/) print name >>"links"; else if (environment == "") print name >>"hashed"
                if (sub(/-(wal|journal)$/, "", name) && !(name in is_copied)) databases[name] = 1
            }
            # A journal is of no use without its SQLite database.
            for (name in databases) { while ((getline <"listing") > 0) if ($4 ~ /^8/ && get_name() in databases) copy(get_name()); break }
        }' manifest listing
}

send_results() { # key, `all` or nothing: prints the size of `workspace.changes`, that file, and with `all` a tar file of work/
    cd "$spool/$1" && wc -c <workspace.changes && cat workspace.changes || exit
    [ -z "$2" ] || { cd work && exec tar -cf - .; }
}
