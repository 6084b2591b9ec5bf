#!/usr/bin/python
"""Return the changes that this node's sshd needs. Runs on the node, and changes nothing."""

import re

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: gridtui_ssh_plan
short_description: Plan the changes of the role ssh
description:
  - Runs files/plan.sh, which describes the arguments, and returns its records as C(plan).
options:
  script: {description: The text of daemon.sh and plan.sh., type: str, required: true}
  arguments: {description: The script's arguments., type: list, elements: str, required: true}
  wanted: {description: The script's standard input., type: str}
"""

FIELDS = {
    "files": ("path", "mode", "content"),
    "blocks": ("path", "text"),
    "certs": ("file", "key"),
    "end": ("differs", "pending", "listener", "socket_file", "open", "planned", "added"),
}


def parse_plan(output):
    """Each record is the number of its words, its kind and its values, all ended by NUL. Return None for an incomplete plan."""
    words = iter(re.sub(r"[^ -~\n\0]", "?", output).split("\0")[:-1])
    plan = {"files": [], "blocks": [], "certs": [], "joins": [], "notes": [], "obsolete": ""}
    for count in words:
        kind, *values = [next(words) for _ in range(int(count))]
        record = {FIELDS[kind][at]: value for at, value in enumerate(values)} if kind in FIELDS else values[0]
        if kind == "refused":
            return {kind: record}
        if kind == "end":
            return {**plan, **record, "differs": record["differs"] == "true", "pending": record["pending"] == "true"}
        if kind == "files" and "content" in record:
            record["content"] += "\n"
        if isinstance(plan.get(kind), list):
            plan[kind].append(record)
        else:
            plan[kind] = record
    return None


def main():
    module = AnsibleModule(
        argument_spec={
            "script": {"type": "str", "required": True},
            "arguments": {"type": "list", "elements": "str", "required": True},
            "wanted": {"type": "str"},
        },
        supports_check_mode=True,
    )
    argv = ["sh", "-c", module.params["script"], "plan", *module.params["arguments"]]
    status, output, errors = module.run_command(argv, data=module.params["wanted"], expand_user_and_vars=False)
    plan = None if status else parse_plan(output)
    if plan is None:
        module.fail_json(msg="cannot plan the change: " + (errors.strip() or "no result"), rc=status)
    module.exit_json(changed=False, plan=plan)


if __name__ == "__main__":
    main()
