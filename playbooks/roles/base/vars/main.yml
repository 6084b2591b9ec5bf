---
# Time services on Debian and the Red Hat family.
base_time_units:
  - chrony.service
  - chronyd.service
  - systemd-timesyncd.service
  - ntpsec.service
  - ntpd.service
  - ntp.service
  - openntpd.service
base_script: "{{ lookup('ansible.builtin.file', 'base.sh') }}"
base_settable: "{{ dict(base_inspection.stdout | regex_findall('(?m)^limit ([^ ]+) (.*)')) }}"
base_settable_sysctls: "{{ base_sysctls | dictsort | selectattr(0, 'in', base_inspection.stdout | regex_findall('(?m)^sysctl (.*)')) | map('list') }}"
base_keys_mode: >-
  {{ 'keep' if base_authorized_keys is undefined else 'replace' if base_replace_keys | bool or not base_authorized_keys else 'add' }}
base_invalid_sysctls: "{{ base_sysctls | dictsort | map('join', '=') | reject('match', '[a-z]+([.]([A-Za-z0-9_-]+|[*]))+=[a-z0-9_ ,-]+$') }}"
base_is_new: "{{ ('missing user ' ~ base_user) in record_kept.stdout_lines }}"
base_needs_other_home: "{{ base_is_new | bool and 'home locked' in base_inspection.stdout_lines }}"
base_notes: >-
  {{ base_applied.stdout_lines | select('match', 'note: ')
     + (['note: the home of ' ~ base_user ~ ' is /var/lib/' ~ base_user ~ ', because root cannot write to /home'] if base_needs_other_home | bool else [])
     + (['note: not set (missing, locked, or the setting of a container host): ' ~ base_skipped_sysctls | join(', ')] if base_skipped_sysctls else []) }}
base_skipped_sysctls: "{{ base_sysctls | reject('in', base_settable_sysctls | map('first')) | sort }}"
