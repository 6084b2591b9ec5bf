# Count the words in this job's share of the files.
# Writes `COUNT WORD` lines to `part-JOB-PARTITION`.
# $1: job index; $2: number of jobs.
set -eu
LC_ALL=C
export LC_ALL
turn=0
find texts/ -name '*.md' | sort | while IFS= read -r file; do
    turn=$((turn % $2 + 1))
    [ "$turn" -ne "$1" ] || cat "$file"
done | tr 'A-Z' 'a-z' | tr -cs 'a-z' '\n' | awk -v job="$1" '
    length { count[$0]++ }
    END {
        for (word in count) {
            partition = index("abcdefghijklmnopqrstuvwxyz", substr(word, 1, 1)) % 4
            print count[word], word > ("part-" job "-" partition)
        }
    }'
