#!/bin/sh
# Pass one question of ssh on to gridtui, and print the user's answer.
#
# interactive.py copies this script into a private folder, beside the named pipes `question` and `answer`, and names it
# in SSH_ASKPASS. ssh runs it with the question as its argument. ssh sets SSH_ASKPASS_PROMPT to `none` for a notice that
# needs no answer, to `confirm` for a yes or no, and not at all for a secret.

question="$1"
kind="${SSH_ASKPASS_PROMPT:-secret}"
folder="${0%/*}" # the folder of this script

# A NUL byte ends the message, because a question may have several lines.
printf '%s %s\000' "$kind" "$question" >"$folder/question"

if [ "$kind" != none ]; then
    IFS= read -r answer <"$folder/answer" || exit
    printf '%s\n' "$answer"
fi
