# Print how much space a node has for a transfer into its cache.
#
# node_cache.py runs this on the node. $1 is the directory that receives the files, CACHE/incoming/LANE.
# The output has a line `free KILOBYTES`, and a line `begun KILOBYTES DIGEST` for each file that an interrupted transfer
# has left. If the free space is unknown, there is no such line.
LC_ALL=C
export LC_ALL

cd "$1" || exit
# The second column is the size, which some network file systems do not report. The fourth is the available space.
df -Pk . | awk 'NR == 2 && $2 > 0 { print "free", $4 }'
# du prints `KILOBYTES PATH`.
find . -type f -exec du -k {} + | sed 's,^\([0-9]*\).*/,begun \1 ,'
