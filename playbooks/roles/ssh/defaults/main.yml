---
# Documented in meta/argument_specs.yml.
ssh_state: "{{ gridtui_undo | default(false) | bool | ternary('absent', 'present') }}"
ssh_permit_root_login: ""
ssh_password_authentication: false
ssh_group: ssh-login
ssh_users: ["{{ gridtui_grid_user | default('grid') }}"]
ssh_settings: {}
ssh_keep_login_port: true
ssh_ecdsa_host_key: auto
ssh_tuning:
  LoginGraceTime: "30"
  MaxSessions: "10"
  MaxStartups: "30:30:100"
  ClientAliveInterval: "60"
  ClientAliveCountMax: "5"
  RequiredRSASize: "2048"
  LogLevel: VERBOSE
ssh_algorithms:
  KexAlgorithms:
    - mlkem768x25519-sha256
    - sntrup761x25519-sha512
    - sntrup761x25519-sha512@openssh.com
    - curve25519-sha256
    - curve25519-sha256@libssh.org
    - diffie-hellman-group16-sha512
    - diffie-hellman-group18-sha512
    - diffie-hellman-group-exchange-sha256
  Ciphers:
    - chacha20-poly1305@openssh.com
    - aes128-gcm@openssh.com
    - aes256-gcm@openssh.com
    - aes256-ctr
    - aes128-ctr
  MACs:
    - hmac-sha2-256-etm@openssh.com
    - hmac-sha2-512-etm@openssh.com
    - umac-128-etm@openssh.com
  HostKeyAlgorithms: "{{ ssh_signatures }}"
  PubkeyAcceptedAlgorithms: "{{ ssh_signatures }}"
  PubkeyAcceptedKeyTypes: "{{ ssh_signatures }}"
ssh_signatures:
  - ssh-ed25519-cert-v01@openssh.com
  - sk-ssh-ed25519-cert-v01@openssh.com
  - ecdsa-sha2-nistp256-cert-v01@openssh.com
  - ecdsa-sha2-nistp384-cert-v01@openssh.com
  - ecdsa-sha2-nistp521-cert-v01@openssh.com
  - sk-ecdsa-sha2-nistp256-cert-v01@openssh.com
  - webauthn-sk-ecdsa-sha2-nistp256-cert-v01@openssh.com
  - rsa-sha2-512-cert-v01@openssh.com
  - rsa-sha2-256-cert-v01@openssh.com
  - ssh-mldsa44-ed25519-cert
  - ssh-ed25519
  - sk-ssh-ed25519@openssh.com
  - ecdsa-sha2-nistp256
  - ecdsa-sha2-nistp384
  - ecdsa-sha2-nistp521
  - sk-ecdsa-sha2-nistp256@openssh.com
  - webauthn-sk-ecdsa-sha2-nistp256@openssh.com
  - rsa-sha2-512
  - rsa-sha2-256
  - ssh-mldsa44-ed25519
ssh_ca_key: ""
ssh_ca_names: []
ssh_ca_days: 365
ssh_ca_renew_days: 60
