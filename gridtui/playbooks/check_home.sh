# Prints why Ansible cannot use the home directory for its temporary files, or nothing if it can.
# remote.py runs it as the login after a failure.
export LC_ALL=C
TEST_BYTES=262144
test_file=$HOME/.gridtui-test.$$

# Creates $test_file and fills it. Errors go to standard output.
write_test_file() {
    touch "$test_file" || return
    head -c $TEST_BYTES /dev/zero >"$test_file"
} 2>&1

if ! error=$(write_test_file); then
    # Keep only the reason after the last colon, such as "No space left on device".
    echo "cannot write to $HOME: ${error##*: }"
fi
rm -f "$test_file"

mount_options=$(findmnt -no OPTIONS -T "$HOME" | tail -n 1)
case ,$mount_options, in
    *,noexec,*)
        if [ -z "$error" ]; then
            echo "$HOME is mounted noexec"
        fi
        ;;
esac
