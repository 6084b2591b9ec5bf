# Print how much space a node has for a transfer into its cache.
#
# node_cache.py runs this on the node, after common.sh and disk.sh of ../runner. $1 is the directory that receives the
# files, CACHE/incoming/LANE, and $2 is their size in bytes. The output has the line of report_space, and a line
# `begun KILOBYTES DIGEST` for each file that an interrupted transfer has left.
cd "$1" || exit
report_space . "$2"
# du prints `KILOBYTES PATH`.
find . -type f -exec du -k {} + | sed 's,^\([0-9]*\).*/,begun \1 ,'
