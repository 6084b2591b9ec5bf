# Programs like make compare times. Python saves a process per file; busybox's touch takes only whole seconds.
set_times() { # the absolute path of an index's file `times`
  python3 -I -S -c 'import os
for line in open(0, "rb").read().split(b"\0")[:-1]:
    time, name = line.split(b" ", 1)
    os.utime(name, ns=(int(time.replace(b".", b"")),) * 2)' <"$1" ||
    xargs -0 sh -c 'for f; do touch -d "@${f%% *}" "${f#* }" || touch -d "@${f%%.*}" "${f#* }" || exit; done' sh <"$1"
} 2>/dev/null
