# Add up the counts of all map jobs for partition $1.
set -eu
cat parts/part-*-"$1" | awk '{ count[$2] += $1 } END { for (word in count) print count[word], word }' >"count-$1"
