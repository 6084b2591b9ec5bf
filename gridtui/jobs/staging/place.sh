# Fill work/ with a job's inputs. Run in a subshell in the attempt directory. $1: digest of the index (see index.py); $2: z if it is compressed.
# Exit status: 0 success; 66 missing or damaged object; 69 missing program; 73 write error. The last line of standard error is the reason.
# Each process adds a millisecond to every start with inputs.
set -u +f
unset IFS
umask 0
LC_ALL=C
export LC_ALL
objects=../../cache/objects
no() { code=$1; shift; echo "$*" >&2; chmod -R u+rwx in 2>/dev/null; rm -rf in; exit "$code"; }
for tool in tar sha256sum xargs; do command -v "$tool" >/dev/null 2>&1 || no 69 "cannot unpack the inputs: $tool is not installed"; done
[ -r "$objects/$1" ] || no 66 "an input is missing in the node's cache"
sum=$(sha256sum <"$objects/$1") || no 66 "cannot read the index of the inputs in the node's cache"
[ "${sum%% *}" = "$1" ] || { rm -f "$objects/$1"; no 66 "the index of the inputs was damaged in the node's cache"; }
[ ! -e in ] || rm -rf in
mkdir -m 700 in && ln -s "../$objects" in/o || no 73 "cannot write to the job directory"
tar "-x$2" -opmf "$objects/$1" -C in 2>/dev/null
laid=$?
[ -e in/need ] || no 73 "cannot unpack the inputs"
count=0
used=$1
while read -r name _; do
  [ -r "in/o/$name" ] || no 66 "an input is missing in the node's cache"
  count=$((count + 1))
  # A shell reads one byte at a time, and sha256sum also finds missing objects.
  [ "$count" -le 100 ] || break
  used="$used $name"
done <in/need
# Verify again, because the cache may have been damaged since the transfer.
if [ "$count" -gt 0 ] && ! (cd in/o && exec sha256sum -c -) <in/need >in/sums 2>/dev/null; then
  [ -s in/sums ] || no 73 "cannot verify the inputs"
  while read -r name found; do case $found in OK) ;; *) rm -f "in/o/${name%:}" ;; esac; done <in/sums
  no 66 "an input was damaged in the node's cache"
fi
if [ "$laid" -ne 0 ]; then
  # The cache is on another file system, or hard links are not supported.
  chmod -R u+rwx in/tree 2>/dev/null
  rm -rf in/tree in/o
  mkdir in/o
  (here=$PWD && cd "$objects" && cut -c1-64 | xargs -r sh -c 'to=$1; shift; exec cp -- "$@" "$to"' sh "$here/in/o") <in/need || no 73 "cannot copy the inputs"
  tar "-x$2" -opmf "$objects/$1" -C in || no 73 "cannot unpack the inputs"
fi
# Copy, because the job may modify its inputs.
cp -RP --reflink=auto in/tree/. work/ 2>in/said || cp -RP in/tree/. work/ 2>in/said || no 73 "cannot copy the inputs: $(tail -n 1 in/said)"
# busybox cp preserves hard links, so files with the same content would be one file.
if [ -e in/twins ]; then
  find work -type f -links +1 -exec sh -c 'for f; do cp "$f" in/one && rm -f "$f" && mv in/one "$f" || exit 1; done' sh {} + || no 73 "cannot copy the inputs"
fi
[ ! -e in/times ] || (times=$PWD/in/times && cd work && set_times "$times") || no 73 "cannot set the times of the inputs"
for list in in/modes/*; do
  [ -f "$list" ] || continue
  (cd work && exec xargs -0 chmod "${list##*/}") <"$list" || no 73 "cannot set the modes of the inputs"
done
# Mark the objects as recently used, for cache eviction.
if [ "$count" -le 100 ]; then
  (cd "$objects" && exec touch -c $used) 2>/dev/null
else
  (cd "$objects" && cut -c1-64 | xargs touch -c "$1") <in/need 2>/dev/null
fi
rm -rf in
