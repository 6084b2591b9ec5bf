---
sandbox_container_packages:
  - podman
  - "crun|runc"
  - "uidmap|shadow-utils"
  # slirp4netns before podman 5, passt since.
  - "slirp4netns?"
  - "passt?"
  # For kernels before 5.13.
  - "fuse-overlayfs?"
# The output of look.sh, evaluated on use.
sandbox_contents: "{{ dict(sandbox_inspection.stdout | regex_findall('(?ms)^file ([^\n]+)\n(.*?)^end$')) }}"
sandbox_removals: "{{ dict(sandbox_inspection.stdout | regex_findall('(?m)^remove (.+)') | product([true])) }}"
sandbox_actions: "{{ sandbox_inspection.stdout | regex_findall('(?m)^todo (.+)') | unique }}"
sandbox_notes: "{{ sandbox_inspection.stdout | regex_findall('(?m)^note (.+)') + sandbox_tried.stdout_lines | default([]) }}"
