# fish completion for gridtui

# Print the completions of the current word, one on each line.
function __gridtui_complete
    # `commandline -cp` prints the command up to the cursor, and `commandline -ct` the word up to the cursor.
    set -l line (commandline -cp | string collect)
    set -l found (command gridtui generate fish --complete "$line" </dev/null 2>/dev/null)

    # The answer `/` means that fish should complete file names.
    if test "$found[1]" = /
        # Complete the part after `--option=`, if the word begins with that, and put the option in front again.
        set -l option (commandline -ct | string match -r -- '^--[^=]*=')
        string join -- \n "$option"(__fish_complete_path (commandline -ct | string replace -r -- '^--[^=]*=' ''))
    else
        string join -- \n $found
    end
end
complete -c gridtui -f -a '(__gridtui_complete)'
