#!/usr/bin/python
"""Write several files and directories in one task, because each `copy` takes a second. Runs on the node.

In the functions below, `module` is Ansible's object for this run, and `entry` is one item of the option `files`: a
dictionary with the keys that DOCUMENTATION lists. In Ansible's "check mode", nothing may be changed.
A role's "record" is the directory on the node in which gridtui keeps what that role has changed.
"""

import hashlib
import os
import shlex
import tempfile

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: gridtui_files
short_description: Write several files and directories in one task
description:
  - A file is replaced atomically. With C(--diff) each change is shown, as C(copy) does.
options:
  files:
    description: The files and directories to write, in order.
    type: list
    elements: dict
    required: true
    suboptions:
      path: {description: An absolute path., type: path, required: true}
      content: {description: A file's text. Without it the path is a directory., type: str}
      absent: {description: Remove the file., type: bool, default: false}
      mode: {description: Its permissions in octal., type: str}
      owner: {description: Its owner., type: str, default: root}
      group: {description: Its group., type: str, default: root}
      validate:
        description: A command that has to accept the file before it is replaced; C(%s) is its path.
        type: str
  checksums:
    description: A file in the role's record. It gets the SHA-256 of what was written, so that later edits can be found.
    type: path
"""

ENTRY_OPTIONS = {
    "path": {"type": "path", "required": True},
    "content": {"type": "str"},
    "absent": {"type": "bool", "default": False},
    "mode": {"type": "str"},
    "owner": {"type": "str", "default": "root"},
    "group": {"type": "str", "default": "root"},
    "validate": {"type": "str"},
}
FILE_MODE = "0644"
FOLDER_MODE = "0755"


def main():
    """Validate all entries, then write them in order, and report the changed paths to Ansible."""
    module = AnsibleModule(
        argument_spec={
            "files": {"type": "list", "elements": "dict", "required": True, "options": ENTRY_OPTIONS},
            "checksums": {"type": "path"},
        },
        supports_check_mode=True,
    )
    changed_paths = []
    diffs = []
    try:
        for entry in module.params["files"]:
            validate(module, entry)
        for entry in module.params["files"]:
            if write_entry(module, entry, diffs):
                changed_paths.append(entry["path"])
            record_checksum(module, entry)
    except OSError as error:
        message = f"cannot write {entry['path']}: {error.strerror}"
        module.fail_json(msg=message, changed=bool(changed_paths), paths=changed_paths)

    shown_diffs = diffs if module._diff else []  # `_diff` is Ansible's option --diff
    module.exit_json(changed=bool(changed_paths), paths=changed_paths, diff=shown_diffs)


def read_bytes(path):
    """Return a file's bytes, or None if it does not exist."""
    try:
        with open(path, "rb") as stream:
            return stream.read()
    except FileNotFoundError:
        return None


def is_folder(entry):
    """Whether an entry stands for a directory, and not for a file to write or to remove."""
    return entry["content"] is None and not entry["absent"]


def validate(module, entry):
    """End the module with an error if an entry's path is not absolute, or its `validate` command rejects its text."""
    path = entry["path"]
    if not os.path.isabs(path):
        module.fail_json(msg=f"invalid path {path}: it must be absolute")
    if module.check_mode:
        return  # the validator's package may not be installed yet
    if not entry["validate"] or entry["content"] is None:
        return
    content = entry["content"].encode()
    if read_bytes(path) == content:
        return  # the file will not be replaced

    with tempfile.NamedTemporaryFile(dir=module.tmpdir) as candidate:
        candidate.write(content)
        candidate.flush()
        command = entry["validate"].replace("%s", shlex.quote(candidate.name))
        status, output, error = module.run_command(command)
    if status != 0:
        reason = (error or output).strip()
        module.fail_json(msg=f"invalid content for {path}, no file was changed: {reason}")


def write_entry(module, entry, diffs):
    """Make an entry's path what the entry says, and return whether anything changed. Adds to the list `diffs`."""
    if is_folder(entry):
        return write_folder(module, entry, diffs)
    return write_file(module, entry, diffs)


def build_diff(path, before, after):
    """Return the change of a path from the text `before` to the text `after`, as Ansible shows it with --diff."""
    return {"before_header": path, "after_header": path, "before": before, "after": after}


def decode_for_diff(content):
    """Return a file's bytes as text. None, for a missing file, gives an empty text."""
    if content is None:
        return ""
    return content.decode("utf-8", "replace")


def make_folders(path):
    """Create missing directories with mode 0755, whatever the login's umask is."""
    umask = os.umask(0o022)
    try:
        os.makedirs(path, exist_ok=True)
    finally:
        os.umask(umask)


def write_folder(module, entry, diffs):
    """Create an entry's directory and set its permissions. Return whether anything changed."""
    path = entry["path"]
    if os.path.isdir(path):
        return set_permissions(module, entry, path, FOLDER_MODE)

    diffs.append(build_diff(path, before="", after="a directory\n"))
    if not module.check_mode:
        make_folders(path)
        set_permissions(module, entry, path, FOLDER_MODE)
    return True


def write_file(module, entry, diffs):
    """Write an entry's file, or remove it if it is to be absent. Return whether anything changed."""
    path = entry["path"]
    # None stands for a file that does not exist.
    before = read_bytes(path)
    after = None if entry["absent"] else entry["content"].encode()

    # A link is replaced even if its target has the right content.
    if before == after and not os.path.islink(path):
        if after is None:
            return False
        return set_permissions(module, entry, path, FILE_MODE)

    diffs.append(build_diff(path, decode_for_diff(before), decode_for_diff(after)))
    if module.check_mode:
        return True
    if after is None:
        os.unlink(path)
    else:
        replace_atomically(module, entry, after)
    return True


def replace_atomically(module, entry, content):
    """Write the bytes to a temporary file with the entry's permissions, and rename it to the entry's path.

    Ansible's own atomic_move would make a new file readable for everyone until its mode is set again.
    """
    path = entry["path"]
    folder = os.path.dirname(path)
    make_folders(folder)

    descriptor, temporary = tempfile.mkstemp(prefix=".gridtui-", dir=folder)
    module.add_cleanup_file(temporary)
    with open(descriptor, "wb") as stream:
        stream.write(content)
        stream.flush()
        os.fsync(descriptor)

    set_permissions(module, entry, temporary, FILE_MODE)
    selinux_context = module.selinux_default_context(path)
    module.set_context_if_different(temporary, selinux_context, changed=False)
    os.replace(temporary, path)


def record_checksum(module, entry):
    """Add the checksum of an entry's file to the file that the option `checksums` names, unless it is there.

    The lines have the format of sha256sum. Earlier lines for the same path stay, because a rollback may bring their
    content back.
    """
    checksums_path = module.params["checksums"]
    if module.check_mode or is_folder(entry) or not checksums_path:
        return
    if not os.path.isdir(os.path.dirname(checksums_path)):
        return  # the role has no record

    # A removed file is listed as empty. So a file that appears there later counts as an edit too.
    content = "" if entry["absent"] else entry["content"]
    checksum = hashlib.sha256(content.encode()).hexdigest()
    line = f"{checksum}  {entry['path']}".encode()

    recorded = read_bytes(checksums_path) or b""
    if line not in recorded.splitlines():
        with open(checksums_path, "ab") as stream:
            stream.write(line + b"\n")


def set_permissions(module, entry, path, default_mode):
    """Give `path` the entry's mode, owner and group, and return whether they changed."""
    # Ansible's functions expect the options of its module `file`. With `follow`, a link's target is changed.
    wanted = dict(entry, path=path, mode=entry["mode"] or default_mode, follow=True)
    attributes = module.load_file_common_arguments(wanted)
    # Ansible returns the value of `changed` if it finds nothing to do.
    return module.set_fs_attributes_if_different(attributes, changed=False)


if __name__ == "__main__":
    main()
