# The two commands of a fresh machine are `make demo` and `make test`; CI calls the same targets.

VENV  := .venv
BIN   := $(VENV)/bin
# A demo needs what a node needs, `make test` a few libraries more, and other targets all the tools.
RUNTIME_STAMP := $(VENV)/.runtime-installed
SAMPLE_STAMP := $(VENV)/.sample-installed
SAMPLE_LIBRARIES := httptools hypothesis pytest pytest-trio pytest-xdist pyyaml websockets
STAMP := $(VENV)/.installed
# Exists while pip installs. An interruption leaves it there, and the environment is made again.
INSTALLING := $(VENV)/.installing
TESTS_COMPILED := $(VENV)/.tests-compiled
C_CHECKED := $(VENV)/.c-checked

NATIVE_FILES := $(shell find meshlb/proxy/native -name '*.[ch]')
ANALYSED_FILES := $(filter %.c,$(NATIVE_FILES)) tests/native/hooks.c
C_FILES := $(NATIVE_FILES) tests/native/hooks.c tests/gate/lockstep.c $(wildcard tests/bench/*.[ch])

IS_NEW_ENOUGH := -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null

# `make PYTHON=/path/to/python` overrides it. `.ci/python` fetches the last one.
PYTHON ?= $(shell for candidate in python3.15 python3 "$(CURDIR)/build/python-3.15/bin/python"; do \
	"$$candidate" $(IS_NEW_ENOUGH) \
		&& { command -v "$$candidate"; break; }; done)

# How long the demo runs: until Ctrl-C in a terminal, half a minute in a pipe or in CI.
DEMO_SECONDS ?=
DEMO_ARGS    ?=

# Without cached bytecode a node takes twice as long to start.
unexport PYTHONDONTWRITEBYTECODE

# What `make bench` measures: http, https, deployed, options, bytecode, bodies, kinds, crowds, workers,
# growth, websocket, idle_tunnels, rooms, room_costs, editors, race, sessions, visibility, join, restart,
# crash, replacement, upgrades, stored, backup, losses, express, latency, sites, addresses, acme, limits,
# clients, limited, ingresses, memory, ageing, scale, overload, pause, functions, mqtt, frozen_peer
# or start.
BENCH      ?= http
BENCH_ARGS ?=
# `https` and `deployed` run in a root of Debian 13 where the machine has another release:
# BENCH_ROOT=folder or none. BENCH_RIVALS=installed stays on the machine, with its own rivals.

# Tests at a time. The default is one to three for each core, because real processes mostly wait.
JOBS ?=

# Extra arguments for pytest, as in `make test PYTEST_ARGS='-x tests/unit'`. Paths replace the tiers.
PYTEST_ARGS ?=

# The files and folders among them, also in quotes or before `::`.
PATHS := $(wildcard $(subst ::, ,$(subst ', ,$(subst ", ,$(filter-out -%,$(PYTEST_ARGS))))))

# A test that takes longer has hung: pytest prints the stacks, and ends its process. This is more
# than the harnesses wait for one thing, because their messages say more than a stack. Extended tests
# and paths have the longer limit of pyproject.toml.
STANDARD_TIMEOUT := $(if $(PATHS),,--override-ini=faulthandler_timeout=420)

.DEFAULT_GOAL := help
.PHONY: help venv install-dependencies install-meshlb test test-standard test-all test-extended test-alone costs coverage mutants gate check fmt demo bench sim push-histories beside lost-words twins outages sick protocols spellings runbooks guest kubelet bugs soak model fuzz lock program deb image chart archive dist clean

help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' Makefile
	@echo "tests/README.md has the other tests, and docker/README.md the packages."

demo: $(RUNTIME_STAMP) ## run three nodes and three backends, with a live view
	@seconds="$(DEMO_SECONDS)"; \
	if [ -z "$$seconds" ] && [ ! -t 1 ]; then seconds=30; fi; \
	exec $(BIN)/meshlb demo $${seconds:+--seconds $$seconds} $(DEMO_ARGS)

venv: $(STAMP) ## install meshlb and all tools in .venv

# Only a part of most packages is imported, and Python compiles that part on demand.
PIP_INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check --no-compile

# Installs with the command $(1), after waiting for any other `make` here, which may have done it.
# After Ctrl-C some shells go on, because pip ends as if it had failed: hence the trap.
install = exec 9< Makefile; flock 9; \
	test ! -e $(INSTALLING) && \
		(for each in $(filter-out $(INSTALLING),$^); do test $@ -nt $$each || exit 1; done) && exit 0; \
	test -x $(BIN)/pip && test ! -e $(INSTALLING) && $(BIN)/python $(IS_NEW_ENOUGH) \
		|| "$(PYTHON)" -m venv --clear $(VENV) || exit 1; \
	touch $(INSTALLING); trap 'exit 130' INT TERM HUP; $(1); status=$$?; rm -f $(INSTALLING); \
	test $$status -ne 0 || touch $@; exit $$status

$(STAMP): $(RUNTIME_STAMP)
	@echo "Installing the tools for checks and tests in $(VENV); the first time this takes a minute" >&2
	@$(call install,$(PIP_INSTALL) --requirement requirements-dev.lock)

$(SAMPLE_STAMP): $(RUNTIME_STAMP) Makefile
	@$(call install,$(PIP_INSTALL) --constraint requirements-dev.lock $(SAMPLE_LIBRARIES))

# Two installations at once halve the wait: pip spends it on one core.
$(RUNTIME_STAMP): requirements-dev.lock pyproject.toml setup.py $(NATIVE_FILES) $(wildcard $(INSTALLING))
	@"$(PYTHON)" $(IS_NEW_ENOUGH) || { printf '%s\n' >&2 \
		"meshlb needs Python 3.15 or newer, but found $(if $(PYTHON),an older one at $(PYTHON),none in PATH)." \
		"Get it in one of these ways, which need no privileges, and run make again:" \
		"  .ci/python               with micromamba, into build/" \
		"  uv python install 3.15   with uv" \
		"Or name one that you have: make PYTHON=/path/to/python3.15"; exit 1; }
	@test -x $(BIN)/pip || "$(PYTHON)" -c 'import ensurepip, venv' 2>/dev/null \
		|| { echo "$(PYTHON) cannot make virtual environments: it lacks ensurepip." >&2; \
		     echo "On Debian or Ubuntu: apt-get install python3.15-venv" >&2; exit 1; }
	@echo "Installing meshlb in $(VENV); the first time this takes some seconds" >&2
	@$(call install,$(MAKE) --no-print-directory --jobs=2 install-dependencies install-meshlb)

$(INSTALLING): ; # which another `make` may remove meanwhile

install-dependencies:
	@$(BIN)/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")' \
		| $(PIP_INSTALL) --constraint requirements-dev.lock --requirement /dev/stdin

install-meshlb:
	@$(PIP_INSTALL) --no-deps --editable .

# Runs the tiers $(1) of tests/tiers.toml, with $(2) tests at a time for each core, and the options $(3).
pytest = jobs=$$(($$(nproc) * $(2))); $(BIN)/python -m pytest $(1:%=--tier=%) --dist worksteal \
	--numprocesses $(or $(JOBS),$$((jobs < 16 ? jobs : 16))) $(3) $(PYTEST_ARGS)

# In a new checkout each process of pytest would compile all tests of the tiers $(1). Where processes
# outnumber the cores, one does it first.
compile_tests = $(if $(PATHS),true ||) test -e $(TESTS_COMPILED)-$@ \
	|| { $(BIN)/python -m pytest $(1:%=--tier=%) --collect-only >/dev/null; touch $(TESTS_COMPILED)-$@; }

STANDARD_TIERS := sample bookkeeping standard

test: $(if $(PATHS),$(STAMP),$(SAMPLE_STAMP)) ## run a sample of the tests, or PYTEST_ARGS=path
	@$(call pytest,sample,1,$(STANDARD_TIMEOUT))
	@$(if $(PATHS),,echo 'That was a sample of each subject. For the rest: make check test-standard')

test-standard: $(STAMP) ## run the tests that CI runs for each change
	@$(call compile_tests,$(STANDARD_TIERS))
	@$(call pytest,$(STANDARD_TIERS),2,$(STANDARD_TIMEOUT))

test-extended: $(STAMP)
	@$(call compile_tests,extended)
	@$(call pytest,extended,3)

test-alone: $(STAMP)
	@$(BIN)/python -m pytest --tier=alone --numprocesses 1 $(PYTEST_ARGS)

test-all: $(STAMP)
	$(if $(PYTEST_ARGS),$(error $@ takes no PYTEST_ARGS; give them to `make test`))
	@exec $(BIN)/python -m tests.ci all --only='$(ONLY)' --since='$(SINCE)' $(if $(STATUS),--status)

costs: $(STAMP)
	@$(BIN)/python -m tests.ci costs $(JOURNAL)

# Run the tests of `make test-standard`, and list the modules of which they miss the most.
coverage: $(STAMP)
	@$(BIN)/coverage erase
	@-$(BIN)/coverage run -m pytest $(STANDARD_TIERS:%=--tier=%) --numprocesses auto $(PYTEST_ARGS)
	@$(BIN)/coverage combine --quiet && $(BIN)/coverage html --quiet && $(BIN)/coverage report

# Put small bugs into access, framing, agreement and the stores, and list those that no test
# catches: SAMPLE=100, SEED=7, ONLY=stores.
mutants: $(STAMP)
	@rm -rf build/mutants
	$(BIN)/python -m tests.mutants $(ONLY) --sample $(or $(SAMPLE),100) $(if $(SEED),--seed $(SEED))

# Count a node's instructions and wake-ups, and fail if they exceed the last release's.
gate: $(STAMP)
	$(BIN)/python -m tests.gate $(GATE_ARGS)

CHECKS := check-bookkeeping check-types check-c check-lint check-format check-imports \
	check-dependencies check-test-dependencies
.PHONY: $(CHECKS)

# All checks run even if one fails, so that one call reports everything.
check: $(STAMP) ## check lint, types, imports, C, the manual and all lists
	@$(MAKE) --no-print-directory --keep-going --jobs=$$(nproc) --output-sync=target $(CHECKS)

check-bookkeeping:
	@$(BIN)/python -m pytest --tier=bookkeeping $(STANDARD_TIMEOUT)

check-types:
	@$(BIN)/mypy --no-error-summary

check-lint:
	@$(BIN)/ruff check --quiet .

check-format:
	@$(BIN)/ruff format --quiet --check . || { echo 'Run `make fmt`' >&2; exit 1; }

check-imports:
	@$(BIN)/lint-imports --no-logo

# meshlb declares exactly the libraries that it imports.
check-dependencies:
	@$(BIN)/deptry meshlb --optional-dependencies-dev-groups dev,fuzz

# Tests may also import those of `dev`, which has tools that nothing imports (DEP002).
check-test-dependencies:
	@$(BIN)/deptry tests protocol docker --ignore DEP002

check-c: $(C_CHECKED)
	@:

# This is slow, so it runs only after a change: for the changed `.c` files, or for all of them if
# anything else has changed. The stamp has the time of the start.
$(C_CHECKED): $(C_FILES) .clang-format .clang-tidy .ci/check-c requirements-dev.lock
	@touch $@.begun
	@$(BIN)/clang-format --dry-run --Werror $(C_FILES) \
		|| { echo 'The C code is not formatted; run `make fmt`' >&2; exit 1; }
	@.ci/check-c $(BIN) \
		$(filter $(if $(filter-out %.c,$?),%,$?),$(ANALYSED_FILES)) \
		&& mv $@.begun $@ || test $$? -eq 77

fmt: $(STAMP) ## format the code, and fix what ruff can
	$(BIN)/clang-format -i $(C_FILES)
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

.PHONY: reference words
reference: $(STAMP) ## generate the manual's reference pages from the code
	@$(BIN)/python -m tests.manual

# Count the words that are written by hand in the manual; COMMIT=main~9 counts that one.
words:
	@"$(PYTHON)" -m tests.manual.words $(COMMIT)

# Only the two installations need a network. Sphinx has an environment of its own, so that
# `make test` does not wait for it.
build/docs/venv/.installed: docs/site/requirements.lock
	test -x $(@D)/bin/pip && $(@D)/bin/python $(IS_NEW_ENOUGH) || "$(PYTHON)" -m venv --clear $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --no-compile --requirement $<
	touch $@

build/docs/mermaid.min.js: docs/site/get-mermaid
	$< $@

# All pages are read each time, because a change to one page can break the links of another.
.PHONY: docs
docs: build/docs/venv/.installed build/docs/mermaid.min.js ## build the manual as a site with search
	rm -rf build/docs/site
	$(<D)/bin/sphinx-build --quiet --fail-on-warning --fresh-env --jobs auto \
		--conf-dir docs/site --doctree-dir build/docs/doctrees . build/docs/site
	@echo "Open build/docs/site/index.html in a browser"

# Compare CPU per request with HAProxy and nginx; BENCH=websocket for tunnels.
bench: $(STAMP)
	$(BIN)/python -m tests.bench $(BENCH) $(BENCH_ARGS)

# Simulate whole nodes in virtual time: SEED=7 NODES=5 STEPS=200, or SEEDS=20000 for a sweep;
# ROLL=up: mixed releases; WITNESS=1: add a witness; START=1: faults during start-up; SICK=1: a slow
# or half-broken member; PARTIAL=1: only the link between two sites fails.
# DAYS=1, with only SEED or SEEDS: sessions over days, against a model of the promise.
sim: $(STAMP)
	$(BIN)/python -m tests.sim$(if $(DAYS),.days) $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),200)) \
		$(if $(NODES),--nodes $(NODES)) $(if $(STEPS),--steps $(STEPS)) $(if $(ROLL),--roll $(ROLL)) $(if $(START),--start) $(if $(SICK),--sick) $(if $(WITNESS),--witness) $(if $(PARTIAL),--partial) \
		$(if $(DIRECT),--direct)

# Play histories of pushes, reloads, rotations and absences: SEEDS=2000, or SEED=7 to print one.
push-histories: $(STAMP)
	$(BIN)/python -m tests.sim.push_histories $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),200))

# Compare imported configurations with HAProxy, nginx and Squid: PROXY=nginx SEED=7 SAMPLES=500;
# ONLY=access, edits, received, routing or snippets.
beside: $(STAMP)
	$(BIN)/python -m tests.peers.beside $(PROXY) $(if $(SEED),--seed $(SEED)) --samples $(or $(SAMPLES),500) $(if $(ONLY),--only $(ONLY))

# List the added or changed words that an import drops in silence: FOLDER=old-files PROXY=haproxy
# SEED=7 SAMPLES=10000.
lost-words: $(STAMP)
	$(BIN)/python -m tests.peers.beside.words $(or $(FOLDER),tests/unit) $(PROXY) $(if $(SEED),--seed $(SEED)) --samples $(or $(SAMPLES),10000)

# Send the same traffic to two nodes, and reload and upgrade one: SEED=7, or SEEDS=200; WORKERS=2.
# COMPILED=2000: compare compiled and plain on that many configurations; SANITIZE=1.
twins: $(STAMP)
ifdef COMPILED
	$(BIN)/python -m tests.peers.twins.compiled $(if $(SEED),--seed $(SEED)) --seeds $(COMPILED) $(if $(SANITIZE),--sanitize)
else
	$(BIN)/python -m tests.peers.twins $(if $(SEED),--seed $(SEED)) $(if $(SEEDS),--seeds $(SEEDS)) --workers $(or $(WORKERS),0)
endif

# Cause sixty outages, and show how soon each is reported: ONLY=tcp. HEALTHY=30: count false alarms
# for that many minutes.
outages: $(STAMP)
	$(BIN)/python -m tests.peers.outages $(ONLY) $(if $(HEALTHY),--healthy $(HEALTHY))

# Make one machine fail in part, and compare with switching it off and with moving no duty; as root:
# ONLY=pair/disk. RELEASE=0.10.0: compare the checkout, or the release NEW, with that one on
# ordinary events.
sick: $(STAMP)
ifneq ($(RELEASE)$(NEW),)
	$(BIN)/python -m tests.peers.sick.releases $(ONLY) $(if $(NEW),--new $(NEW)) --old $(RELEASE)
else
	$(BIN)/python -m tests.peers.sick $(ONLY)
endif

# Check each feature with each protocol, in twelve variants of a node: ONLY=udp.
protocols: $(STAMP)
	$(BIN)/python -m tests.peers.protocols '$(ONLY)'

# Send generated spellings of closed paths through nodes to real servers: SPELLINGS=100000, SEED=0.
spellings: $(STAMP)
	$(BIN)/python -m tests.peers.spellings --spellings $(or $(SPELLINGS),100000) --seed $(or $(SEED),0)

# Type the manual's runbooks on three machines under traffic, as root: SEED=7, or SEEDS=5;
# ONLY='theft Replace'. BY_HAND=1: type them yourself.
runbooks: $(STAMP)
	@find dist/meshlb_*.deb -newer docker/locks/requirements.txt -newer docker/program/linux-64.lock 2>/dev/null | grep -q . || $(MAKE) deb
	$(BIN)/python -m tests.peers.runbooks $(ONLY) --seed $(or $(SEED),0) --seeds $(or $(SEEDS),1) $(if $(BY_HAND),--by-hand)

# Boot Debian under QEMU, then install, upgrade and reset it, as root: ONLY='boot transfers'.
guest: $(STAMP)
	@tests/guest/run $(ONLY)

# Install, upgrade and mistreat the Helm chart under a real kubelet, as root: ONLY='machine images'.
kubelet: $(STAMP)
	@tests/kubelet/run $(ONLY)

# Make functions of a busy node raise, and show what that costs; as root: FUNCTIONS=300, SEED=0,
# ONLY=name, WORKERS=2, SITES=5.
bugs: $(STAMP)
	$(BIN)/python -m tests.peers.planted_bugs $(if $(FUNCTIONS),--functions $(FUNCTIONS)) $(if $(SEED),--seed $(SEED)) $(if $(ONLY),--only '$(ONLY)') $(if $(WORKERS),--workers $(WORKERS)) $(if $(SITES),--sites $(SITES))

# Use, reload, upgrade and kill three nodes, and check every byte; as root on bad links: MINUTES=60,
# SEED=0, RELEASE=0.10.0.
soak: $(STAMP)
	$(BIN)/python -m tests.peers.soak $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED)) $(if $(RELEASE),--release $(RELEASE))

# Check the models of the protocol with Spin.
model: $(STAMP)
	$(BIN)/python protocol/model/check.py

# atheris supports Python only up to 3.14, so the fuzzers have an environment of their own.
FUZZ_PYTHON ?= python3.14
FUZZ_BIN := build/fuzz/venv/bin
build/fuzz/venv/.installed: requirements-dev.lock pyproject.toml setup.py $(NATIVE_FILES)
	@test -x $(FUZZ_BIN)/pip || "$(FUZZ_PYTHON)" -m venv --clear $(@D) \
		|| { echo "fuzz: atheris needs Python 3.14; run: make fuzz FUZZ_PYTHON=\$$(.ci/python 3.14)" >&2; exit 1; }
	@MESHLB_NATIVE=1 $(FUZZ_BIN)/pip install --quiet --disable-pip-version-check --no-compile \
		--ignore-requires-python --constraint requirements-dev.lock --only-binary=atheris \
		--editable '.[fuzz,import]' $(SAMPLE_LIBRARIES)
	@touch $@

# Fuzz with atheris: TARGET=codec, fast_frames, fast_http2, fast_path, first_bytes, http, imports,
# json_ids, jwt, members, names, pins, redis, scripts, sealing, soap, turns, merges, certificates,
# backups, tables (default: all, one on each core), SECONDS=600 each.
fuzz: build/fuzz/venv/.installed
	@printf '%s\n' $(or $(TARGET),codec fast_frames fast_http2 fast_path first_bytes http imports json_ids jwt members names pins redis scripts sealing soap turns merges certificates backups tables) \
		| xargs --max-procs=$$(nproc) -I{} sh -c '$(FUZZ_BIN)/python -m tests.fuzz {} --seconds $(or $(SECONDS),600) \
			|| { echo "fuzz: {} has failed; an input that caused it is in tests/fuzz/found" >&2; exit 1; }'

# Upgrade the libraries in requirements-dev.lock, and in the locks of the packages, with their Python.
lock:
	PYTHON="$(PYTHON)" docker/locks/update --upgrade
	docker/program/update-lock

# Build the wheel, and build/program with its own Python. `make deb archive` does that only once.
program:
	docker/program/build

# Build the package for Debian 12 and 13: dist/meshlb_*.deb.
deb: program
	docker/debian/build

# Build an OCI archive of the image, without Docker: dist/meshlb-image.tar.
image:
	docker/image

# Generate the plain manifests, and package the Helm chart: dist/meshlb-*.tgz.
chart:
	docker/manifests
	PATH="$(CURDIR)/build/kubernetes/bin:$$PATH" helm package docker/chart --destination dist

# Build the archive for any Linux with glibc: dist/meshlb-*-linux-*.tar.gz.
archive: program
	docker/archive/build

# Build all that people install, with checksums: package, image, chart, wheel, archive.
dist:
	docker/packages

# Remove what make and the tests made.
clean:
	rm -rf $(VENV) *.egg-info meshlb/proxy/*.so build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis \
		.import_linter_cache .fuzz .bench tests/native/*.so tests/peers/socketio/node_modules
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
