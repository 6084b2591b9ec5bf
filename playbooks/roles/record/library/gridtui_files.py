#!/usr/bin/python
"""Write several files and directories in one task, because each `copy` takes a second. Runs on the node."""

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
      validate: {description: A command that has to accept the file before it is replaced; C(%s) is its path., type: str}
  checksums:
    description: A file in the role's record. It gets the SHA-256 of what was written, so that later edits can be found.
    type: path
"""


def main():
    one = {
        "path": {"type": "path", "required": True},
        "content": {"type": "str"},
        "absent": {"type": "bool", "default": False},
        "mode": {"type": "str"},
        "owner": {"type": "str", "default": "root"},
        "group": {"type": "str", "default": "root"},
        "validate": {"type": "str"},
    }
    module = AnsibleModule(
        argument_spec={
            "files": {"type": "list", "elements": "dict", "required": True, "options": one},
            "checksums": {"type": "path"},
        },
        supports_check_mode=True,
    )
    changed = []
    diffs = []
    try:
        for file in module.params["files"]:
            validate(module, file)
        for file in module.params["files"]:
            write = folder if file["content"] is None and not file["absent"] else replace
            if write(module, file, diffs):
                changed.append(file["path"])
            record_checksum(module, file)
    except OSError as error:
        module.fail_json(msg=f"cannot write {file['path']}: {error.strerror}", changed=bool(changed), paths=changed)
    module.exit_json(changed=bool(changed), paths=changed, diff=diffs if module._diff else [])


def read(path):
    """Return a file's bytes, or None if it does not exist."""
    try:
        with open(path, "rb") as stream:
            return stream.read()
    except FileNotFoundError:
        return None


def validate(module, file):
    """Fail on invalid input before any file is written."""
    path = file["path"]
    if not os.path.isabs(path):
        module.fail_json(msg=f"invalid path {path}: it must be absolute")
    # In check mode the validator's package may not be installed yet.
    if module.check_mode or not file["validate"] or file["content"] is None or read(path) == file["content"].encode():
        return
    with tempfile.NamedTemporaryFile(dir=module.tmpdir) as new:
        new.write(file["content"].encode())
        new.flush()
        status, output, error = module.run_command(file["validate"].replace("%s", shlex.quote(new.name)))
    if status:
        module.fail_json(msg=f"invalid content for {path}, no file was changed: {(error or output).strip()}")


def make_folders(path):
    """Create missing directories with mode 0755, whatever the login's umask is."""
    umask = os.umask(0o022)
    try:
        os.makedirs(path, exist_ok=True)
    finally:
        os.umask(umask)


def folder(module, file, diffs):
    """Create a directory; return whether anything changed."""
    path = file["path"]
    missing = not os.path.isdir(path)
    if missing:
        diffs.append({"before_header": path, "after_header": path, "before": "", "after": "a directory\n"})
        if module.check_mode:
            return True
        make_folders(path)
    return set_permissions(module, file, path, "0755") or missing


def replace(module, file, diffs):
    """Write or remove a file; return whether anything changed."""
    path = file["path"]
    before = read(path)
    after = None if file["absent"] else file["content"].encode()
    if before == after and not os.path.islink(path):
        return after is not None and set_permissions(module, file, path, "0644")
    old, new = ((text or b"").decode("utf-8", "replace") for text in (before, after))
    diffs.append({"before_header": path, "after_header": path, "before": old, "after": new})
    if module.check_mode:
        return True
    if after is None:
        os.unlink(path)
        return True
    make_folders(os.path.dirname(path))
    # Not atomic_move: it makes a new file readable for everyone until the mode is set again.
    descriptor, temporary = tempfile.mkstemp(prefix=".gridtui-", dir=os.path.dirname(path))
    module.add_cleanup_file(temporary)
    with open(descriptor, "wb") as stream:
        stream.write(after)
        stream.flush()
        os.fsync(descriptor)
    set_permissions(module, file, temporary, "0644")
    module.set_context_if_different(temporary, module.selinux_default_context(path), False)
    os.replace(temporary, path)
    return True


def record_checksum(module, file):
    """Append a line in the format of sha256sum, unless it is there. Earlier lines stay valid, as after a rollback."""
    path = module.params["checksums"]
    content = "" if file["absent"] else file["content"]  # a file that appears there is an edit too
    if module.check_mode or content is None or not path or not os.path.isdir(os.path.dirname(path)):
        return
    checksum = hashlib.sha256(content.encode()).hexdigest()
    line = f"{checksum}  {file['path']}".encode()
    if line not in (read(path) or b"").splitlines():
        with open(path, "ab") as stream:
            stream.write(line + b"\n")


def set_permissions(module, file, path, default_mode):
    """Set mode and owner; return whether they changed."""
    wanted = dict(file, path=path, mode=file["mode"] or default_mode, follow=True)
    return module.set_fs_attributes_if_different(module.load_file_common_arguments(wanted), False)


if __name__ == "__main__":
    main()
