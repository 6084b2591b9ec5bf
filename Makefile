# `make demo` and `make test` do all the set-up on a fresh Debian, Ubuntu or Fedora with Python 3.11 or newer.
#   demo      the dashboard over simulated nodes          check   lint, types, import contracts, playbooks, shell scripts
#   test      all tests but the lab's                     bench   the benchmarks, each against its peers
#   lab-test  tests on real systemd nodes (docs/DEVELOPMENT.md)   clean   remove the environment and all caches
#   upgrade   take the newest versions of all libraries into requirements.lock, then check and test
# ARGS goes to the program: make demo ARGS="--nodes 50", make test ARGS="-k inventory"

# The distribution's Python comes first: it is built with optimisations that pyenv omits by default.
PYTHON ?= $(shell for python in /usr/bin/python3 python3 python3.14 python3.13 python3.12 python3.11; do \
	$$python -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$python && break; done)
VENV := .venv
BIN := $(VENV)/bin
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint requirements.lock
# Tests wait now and then: with more of them than processors, these stay busy.
WORKERS := $(shell echo $$(( $$(nproc) * 2 )))
# Programs of the environment (ansible, clush) are found first; sbin is where sshd and dockerd are.
IN_VENV := PATH="$(CURDIR)/$(BIN):$$PATH:/usr/sbin:/sbin"
# Container images set this. Each process that a test starts would then compile gridtui again.
unexport PYTHONDONTWRITEBYTECODE

TEST_NEEDS := openssl ssh ssh-keygen ssh-agent sshd rsync tmux busybox dash ping free git patch prometheus node_exporter swtpm tpm2_quote \
	promtool chromium chromedriver zsh fish man icinga2 nagios4 systemd-analyze
LAB_NEEDS := ssh ssh-keygen rsync tmux tc debootstrap dockerd
BENCH_NEEDS := ssh ssh-keygen sshd btop fping pdsh node_exporter parallel debootstrap dockerd
SCRIPTS := .ci/run tests/needs.sh tests/ansibles.sh tests/lab/lab tests/lab/kubernetes.sh gridtui/posture/scan.sh playbooks/roles/guard/files/guard
# Run on nodes by whatever their /bin/sh is.
NODE_SCRIPTS := gridtui/logs/node.sh $(wildcard gridtui/files/*.sh) gridtui/playbooks/drift.sh gridtui/attestation/quote.sh $(wildcard playbooks/roles/*/files/*.sh) $(foreach room,runner sandbox functions engines engines/*,$(wildcard gridtui/jobs/$(room)/*.sh))

.PHONY: demo test lab-test check lint types contracts playbooks scripts bench pictures venv upgrade clean
.DELETE_ON_ERROR:

demo: $(VENV)/.runtime
	$(BIN)/gridtui demo $(ARGS)

test: $(VENV)/.dev $(VENV)/.ansibles
	tests/needs.sh $(TEST_NEEDS)
	$(IN_VENV) pytest --ignore=tests/lab --numprocesses=$(WORKERS) --dist=worksteal $(ARGS)

# The lab is left up if it was up before.
lab-test: $(VENV)/.dev
	tests/needs.sh $(LAB_NEEDS)
	$(IN_VENV) pytest tests/lab --numprocesses=3 --dist=loadfile --no-loadscope-reorder $(ARGS)

check: lint types contracts playbooks scripts

lint: $(VENV)/.dev
	$(BIN)/ruff check
	$(BIN)/ruff format --check

types: $(VENV)/.dev
	$(BIN)/mypy

contracts: $(VENV)/.dev
	$(BIN)/lint-imports

playbooks: $(VENV)/.dev
	$(IN_VENV) ansible-lint --offline playbooks

scripts:
	tests/needs.sh shellcheck
	shellcheck $(SCRIPTS)
	shellcheck --shell=sh $(NODE_SCRIPTS)

bench: $(VENV)/.dev
	tests/needs.sh $(BENCH_NEEDS)
	@failed=0; for file in $$(grep -l '__main__' benchmarks/*.py); do \
		echo "== $$file"; name=$${file#benchmarks/}; \
		$(IN_VENV) python -m "benchmarks.$${name%.py}" $(ARGS) || failed=1; \
	done; exit $$failed

# The pictures of the README and the guides, from the running program.
pictures: $(VENV)/.dev
	$(BIN)/python docs/pictures.py

venv: $(VENV)/.dev

$(BIN)/python:
	@test -n "$(PYTHON)" || { echo "gridtui needs Python 3.11 or newer; if you have one: make PYTHON=/its/path" >&2; exit 1; }
	tests/needs.sh $(PYTHON)-venv
	$(PYTHON) -m venv $(VENV)

# What the program needs to run, and with the tools and tests on top, in the versions of requirements.lock.
$(VENV)/.runtime: pyproject.toml requirements.lock | $(BIN)/python
	$(INSTALL) hatchling editables
	$(INSTALL) --no-build-isolation --editable .
	touch $@

# Dependency groups came with pip 25.1.
$(VENV)/.dev: $(VENV)/.runtime
	$(INSTALL) 'pip>=25.1'
	$(INSTALL) --group dev
	touch $@

$(VENV)/.ansibles: tests/ansibles.sh | $(BIN)/python
	tests/ansibles.sh $(VENV)/ansibles
	touch $@

# To keep the versions from before: git checkout requirements.lock
upgrade: $(VENV)/.dev
	$(INSTALL) --upgrade uv
	$(BIN)/uv pip compile --quiet --upgrade --universal --custom-compile-command 'make upgrade' \
		--group dev --output-file requirements.lock pyproject.toml
	$(MAKE) check test

clean:
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .import_linter_cache .hypothesis .make
	find . -name __pycache__ -prune -exec rm -rf {} +
