---
users_people: "{{ gridtui_users | default([], true) | gridtui_parse_people if users_state == 'present' else [] }}"
