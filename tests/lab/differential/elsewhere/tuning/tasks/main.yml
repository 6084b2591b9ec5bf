- name: Use a fact that has a default
  debug: {msg: "{{ ansible_facts.os_family | default('unknown') }}"}
