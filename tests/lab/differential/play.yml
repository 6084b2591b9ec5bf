- hosts: localhost
  gather_facts: false
  tasks:
    - add_host: {name: added, ansible_connection: local}

- hosts: added
  gather_facts: false
  tasks:
    - debug: {msg: "{{ inventory_hostname }}"}

- hosts: lab
  become: true
  vars: {top: /srv/differential}
  vars_files: [vars.yml]
  module_defaults: {file: {mode: "0750"}}
  roles: [tuning]
  pre_tasks:
    - ping:
    - setup: {filter: ansible_distribution, gather_subset: min}
    - debug: {msg: "{{ [version, mode, a, b, secret, nested] }}"}
  tasks:
    # The node lacks python3-apt, so the module installs it and starts another interpreter.
    - apt: {name: [acl, cron, git], install_recommends: false}
    - package: {name: rsync}
    - package_facts:
    - dpkg_selections: {name: rsync, selection: hold}
    - group: {name: crew, gid: 1500}
    - user: {name: member, uid: 1500, group: crew}
    - getent: {database: passwd, key: member}
    - file: {path: "{{ top }}/{{ item }}", state: directory, owner: member}
      loop: [parts, unpacked]
    - copy: {content: "one\ntwo\n", dest: "{{ top }}/parts/a", mode: "{{ mode }}"}
      notify: Note a change
    - copy: {src: script.sh, dest: "{{ top }}/parts/b", mode: preserve}
    - template: {src: page.j2, dest: "{{ top }}/page"}
    - lineinfile: {path: "{{ top }}/parts/a", regexp: ^two, line: drei}
    - blockinfile: {path: "{{ top }}/parts/a", block: text}
    - replace: {path: "{{ top }}/parts/a", regexp: one, replace: eins}
    - copy: {content: never, dest: "{{ top }}/checked"}
      check_mode: true
    - assemble: {src: "{{ top }}/parts", dest: "{{ top }}/whole"}
    - stat: {path: "{{ top }}/whole"}
    - find: {paths: "{{ top }}", patterns: whole}
    - slurp: {src: "{{ top }}/page"}
    - fetch: {src: "{{ top }}/page", dest: "{{ lookup('env', 'RECORD') }}.fetched", flat: true}
    - tempfile:
      register: temporary
    - file: {path: "{{ temporary.path }}", state: absent}
    - command: tar -cf /tmp/parts.tar parts
      args: {chdir: "{{ top }}", creates: /tmp/parts.tar}
    - unarchive: {src: /tmp/parts.tar, dest: "{{ top }}/unpacked", remote_src: true}
    - shell: &environment "id -un; pwd; umask; ulimit -n;
        env | grep -E '^(LANG|LC_[^G]|HOME|USER|PATH|SHELL|WANTED)' | sort"
    - {shell: *environment, become: false}
    - {shell: *environment, become_user: member}
    - {shell: *environment, environment: {WANTED: "a b", LANG: POSIX}}
    - raw: echo raw in $LANG
    - script: script.sh argument
    - copy:
        dest: /etc/systemd/system/web.service
        content: "[Service]\nExecStart=/usr/bin/python3 -m http.server -b 127.0.0.1 -d {{ top }} 8080\n\
          [Install]\nWantedBy=multi-user.target\n"
    - systemd: {name: web, enabled: true, daemon_reload: true}
    - service: {name: web, state: started}
    - service_facts:
    - wait_for: {port: 8080}
    - uri: {url: "http://127.0.0.1:8080/page", return_content: true}
    - get_url: {url: "http://127.0.0.1:8080/whole", dest: "{{ top }}/downloaded"}
    - cron: {name: nightly, job: "true", hour: "2"}
    - known_hosts:
        name: example.org
        key: example.org ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
        path: "{{ top }}/known_hosts"
    - shell: git init -qb main /tmp/source &&
        git -C /tmp/source -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m a
      environment: {GIT_AUTHOR_DATE: &date "2020-01-01T00:00:00Z", GIT_COMMITTER_DATE: *date}
    - git: {repo: /tmp/source, dest: /tmp/clone}
    - {command: sleep 1, async: 60, poll: 0, register: background}
    - async_status: {jid: "{{ background.ansible_job_id }}"}
      register: status
      until: status is finished
      retries: 60
      delay: 1
    - block:
        - command: /bin/false
      rescue:
        - set_fact: {rescued: "{{ ansible_failed_result.rc }}"}
      always:
        - assert: {that: rescued | int == 1}
    - {fail: {msg: ignored}, ignore_errors: true}
    - {command: /bin/false, failed_when: false, changed_when: false}
    - {command: echo hidden, no_log: true}
    - {command: echo delegated, delegate_to: localhost, run_once: true, become: false}
    - {debug: {msg: never}, when: rescued is undefined}
    - {fail: {msg: not skipped}, tags: [unwanted]}
    - include_vars: vars.yml
    - include_tasks: tasks.yml
    - import_tasks: tasks.yml
    - include_role: {name: tuning}
    - import_role: {name: tuning}
    - group_by: {key: "family_{{ ansible_facts.os_family }}"}
    - pause: {seconds: 1}
    - meta: flush_handlers
    - file: {path: /etc/ansible/facts.d, state: directory, mode: "0755"}
    - copy: {content: '{"new": true}', dest: /etc/ansible/facts.d/own.fact, mode: "0644"}
  handlers:
    - name: Note a change
      shell: echo changed >>{{ top }}/handled
  post_tasks:
    - debug: {var: ansible_local}

# Each play gathers facts again.
- hosts: family_Debian
  serial: 1
  tasks:
    - debug: {var: ansible_local}
