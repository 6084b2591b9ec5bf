name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        python: ["3.15", "3.x"] # the oldest that we support, and the newest
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          check-latest: true
      - run: make check test PYTHON=python

  # The other tests need this machine to be a Linux node.
  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.x"
      - run: make venv PYTHON=python
      - run: .venv/bin/pytest -m "not slow" tests/_base/test_platform.py tests/inventory tests/jobs/queue tests/jobs/spec
      - run: echo 127.0.0.1 >hosts.ini && .venv/bin/gridtui -i hosts.ini ping

  # Users get the newest libraries, not the locked ones.
  upgrade:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15" # the lock file is resolved for this version and all later ones
      - run: make upgrade PYTHON=python
      - if: always()
        run: git diff requirements.lock

  # The only Ubuntu that the project can test on.
  tutorial:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make venv
      - run: PATH="$PWD/.venv/bin:$PATH" ssh-agent python -m tests.lab.hosted

  # An early warning: the next OpenSSH, systemd, sudo-rs and Rust coreutils, as node and as controller.
  debian-testing:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make venv && tests/needs.sh debootstrap dockerd
      - run: >-
          sudo env PATH="$PWD/.venv/bin:$PATH" pytest -k testing
          tests/lab/test_tutorial.py tests/lab/test_sshd_releases.py tests/lab/test_firewalld_dnf.py tests/lab/test_rust_coreutils.py
