# Each target installs the Python packages that it needs into .venv.
#   demo          the dashboard over simulated nodes
#   test          the quick tests; needs no root and installs no system package
#   check         lint, types, import contracts, playbooks, shell scripts
#   test-changed  all tests for the files that changed since SINCE (default: the last commit)
#   test-all      all tests; lab-test runs only those on real systemd nodes
#   coverage      which lines the quick tests run
#   bench         the benchmarks, each against its peers
#   upgrade       take the newest versions of all libraries into requirements.lock, then check and test
#   clean         remove the environment and all caches
# ARGS goes to the program: make demo ARGS="--nodes 50", make test ARGS="-k inventory". See docs/DEVELOPMENT.md.

PYTHON ?= $(shell for python in python3 python3.15; do \
	$$python -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null && echo $$python && break; done)
VENV := .venv
BIN := $(VENV)/bin
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint requirements.lock
# Programs of the environment (ansible, clush) are found first; sbin is where sshd and dockerd are.
IN_VENV := PATH="$(CURDIR)/$(BIN):$$PATH:/usr/sbin:/sbin"
# Container images set this. Each process that a test starts would then compile gridtui again.
unexport PYTHONDONTWRITEBYTECODE

SINCE ?= HEAD
TEST_NEEDS := openssl ssh ssh-keygen ssh-agent sshd rsync tmux screen ping free git patch strace man systemd-analyze \
	dash busybox zsh fish tcsh csh ksh mksh yash mawk gawk prometheus promtool node_exporter icinga2 nagios4 \
	swtpm tpm2_quote chromium chromedriver tc kinit patchelf debootstrap dockerd
PEER_NEEDS := btop fping pdsh parallel-ssh parallel nmap ssh-audit
BENCH_NEEDS := ssh ssh-keygen sshd rsync tc node_exporter prometheus debootstrap dockerd $(PEER_NEEDS)
SCRIPTS := .ci/run tests/needs.sh tests/lab/lab tests/lab/kubernetes.sh tests/lab/kernel.sh playbooks/roles/guard/files/guard
# Run on nodes by whatever their /bin/sh is.
# The runner's parts are checked together, because they share variables.
RUNNER_PARTS = $(shell $(BIN)/python -c 'from gridtui.jobs.runner.installer import list_parts; print(*list_parts())')
NODE_SCRIPTS = $(filter-out $(RUNNER_PARTS:$(CURDIR)/%=%),$(shell find gridtui playbooks -type f -name '*.sh'))
ALL_SCRIPTS = $(sort $(SCRIPTS) $(shell find gridtui playbooks tests examples -type f -name '*.sh'))

.PHONY: demo test test-portable test-changed test-all lab-test coverage needs check lint types contracts playbooks scripts bench pictures venv upgrade clean
.DELETE_ON_ERROR:

demo: $(VENV)/.runtime
	$(BIN)/gridtui demo $(ARGS)

test: $(VENV)/.dev
	$(IN_VENV) pytest --quiet $(ARGS)

test-portable: $(VENV)/.dev
	$(IN_VENV) env PYTHONPATH=$(CURDIR)/tests/portable pytest --quiet $(ARGS)

test-changed: needs $(VENV)/.dev
	$(IN_VENV) python -m tests.run changed $(SINCE)

test-all: needs $(VENV)/.dev
	tests/needs.sh $(PEER_NEEDS)
	$(IN_VENV) python -m tests.run all $(ARGS)

lab-test:
	$(MAKE) test-all ARGS="tests/lab $(ARGS)"

coverage: $(VENV)/.dev
	$(BIN)/coverage erase
	$(IN_VENV) coverage run -m pytest --quiet $(ARGS)
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage report

# The system's programs for all tests and checks. It asks before it installs any.
needs:
	tests/needs.sh $(TEST_NEEDS) shellcheck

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

# Scripts use `local`. The runner also uses `-nt` and `-ef`, which dash, bash and busybox have, and passes programs in single quotes.
scripts: $(VENV)/.dev
	@! grep --line-number --extended-regexp '^.{121}' $(ALL_SCRIPTS) || \
		{ echo "these lines are longer than 120 characters" >&2; exit 1; }
	tests/needs.sh shellcheck
	shellcheck $(SCRIPTS)
	shellcheck --shell=sh --exclude=SC3043 $(NODE_SCRIPTS)
	runner=$$($(BIN)/python -c 'from gridtui.jobs.runner.installer import read_parts; print(read_parts())') && \
		printf '%s\n' "$$runner" | shellcheck --shell=sh --exclude=SC3043,SC3013,SC2016 -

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
	@test -n "$(PYTHON)" || { echo "no Python 3.15 or newer with venv; fix: uv python install 3.15, or make PYTHON=/its/path" >&2; exit 1; }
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

# To keep the versions from before: git checkout requirements.lock
upgrade: $(VENV)/.dev
	$(INSTALL) --upgrade uv
	$(BIN)/uv pip compile --quiet --upgrade --universal --custom-compile-command 'make upgrade' \
		--group dev --output-file requirements.lock pyproject.toml
	$(MAKE) check test

clean:
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .import_linter_cache .hypothesis .pytest_cache .coverage* .make
	find . -name __pycache__ -prune -exec rm -rf {} +
