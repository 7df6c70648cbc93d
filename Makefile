# The project's commands. `make test` needs no setup on a fresh machine with Python 3.11, pip, make and git.

# Debian's interpreter is built with PGO and LTO; a plain build of the same version is 20 to 33 % slower on this work.
# Python 3.15 needs an installed RocksDB library, so it comes last.
PYTHON ?= $(firstword $(wildcard /usr/bin/python3.11) $(foreach minor,11 12 13 14 15,$(shell command -v python3.$(minor))) \
  $(shell command -v python3))
VENV   ?= .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
# Runtime dependencies only. An environment with the development tools includes them.
RUNS   := $(if $(wildcard $(STAMP)),$(STAMP),$(VENV)/.runs)
UV     := dist/uv/bin/uv
# More workers than CPUs, because tests with real processes and timers mostly wait. Few of the fast tests do.
WORKERS ?= 4
FAST_WORKERS ?= 2
# Many containers disable Python's bytecode cache, which would cost every process 15 s or more of compilation.
unexport PYTHONDONTWRITEBYTECODE
# If pytest found this package's plugin by itself, it would also rewrite the assertions of the whole package.
PYTEST := env PYTHONPYCACHEPREFIX=$(abspath $(VENV))/bytecode \
  $(BIN)/python -m pytest --disable-plugin-autoload -p xdist -p asyncio -p timeout -p pytest_cov -p agi_dht
# Tests go to idle workers one at a time, longest first (tests/conftest.py).
BY_TEST = -n $(WORKERS) --dist load --maxschedchunk 1
# Setting up a file's fixtures in every worker would take longer than its fast tests.
BY_FILE = -n $(FAST_WORKERS) --dist loadfile
ONE_PART = $(if $(DURATIONS),-p tests.durations) -p tests.selection $(addprefix --part ,$(PART))
SELECTION = $(ONE_PART) $(if $(ALL)$(SLOW),$(BY_TEST) $(if $(SLOW),--slow) $(if $(filter few 0,$(MUTANTS)),--few-mutants),$(BY_FILE) --fast)
QUICK_TESTS ?= @tests/quick.txt
CODE := src lab tests bench examples
# What runs on macOS and Windows, here and in .github/workflows/platforms.yml. SHORT=1 runs only the first of these.
LAPTOP_TESTS = $(addprefix tests/core/dht/,end_to_end/test_laptop.py system $(if $(SHORT),,end_to_end/test_laptop_extended.py))
LAPTOP_UNIT_TESTS = -m "not heavy" $(QUICK_TESTS) @tests/laptop.txt
LAPTOP_INTEGRATIONS = tests/frameworks/test_documented_integrations.py -k "LangGraph or LangChain or joblib or Optuna"
MORE_MACOS_TESTS ?= @tests/macos.txt
FORCE ?= cold,asyncio,windows

.PHONY: $(shell sed -n 's/^\([a-z][a-z -]*\):.*/\1/p' Makefile)

help:
	@awk -v only="run test check sim format docs generate" -f scripts/help.awk Makefile

help-all:
	@awk -f scripts/help.awk Makefile

$(STAMP): requirements.lock pyproject.toml
	@scripts/make_venv "$(PYTHON)" "$(VENV)"
	@touch $@

$(VENV)/.runs: requirements.lock pyproject.toml
	@scripts/make_venv "$(PYTHON)" "$(VENV)" run
	@touch $@

# Unlike pip, uv can resolve and install for other platforms.
$(UV): | $(STAMP)
	@$(BIN)/python -m pip install -q --disable-pip-version-check --target dist/uv "uv>=0.8"

missing-packages:
	@scripts/system_packages tests

##@ Run

run: $(RUNS)  ## demo: start three nodes, kill one, read everything back
	@$(BIN)/agi-dht demo

clean:  ## remove the environment and every cache
	@rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache .coverage*

##@ Test

system-packages:  ## install the Debian packages that CI needs, as root; others: FOR="windows deployments containers rdma site peers"
	@scripts/system_packages --install $(or $(FOR),python tests frameworks macos nodejs)

test: $(STAMP) missing-packages  ## the fast tests; SLOW=1 runs the others, and ALL=1 all. PART=1/3, MUTANTS=few, COVERAGE=1, RECORD=1
	@$(PYTEST) $(if $(RECORD),$(BY_FILE) -p tests.fast_selection,$(SELECTION)) \
	  $(if $(COVERAGE),--cov --cov-report=term:skip-covered $(if $(ALL),,--cov-fail-under=85))

test-quick: $(STAMP)  ## unit tests without processes, stores or sockets
	@$(PYTEST) $(BY_TEST) -m "not heavy" $(QUICK_TESTS)

test-flaky: $(STAMP) missing-packages  ## repeat the real-time tests beside a CPU hog: PASSES=3, HOGS=1, FILES="a b", SINCE=commit
	@$(BIN)/python scripts/test_flaky.py $(addprefix --passes ,$(PASSES)) $(addprefix --hogs ,$(HOGS)) \
	  $(addprefix --since ,$(SINCE)) $(FILES) -- $(PYTEST) $(BY_TEST)

test-forced: $(STAMP) missing-packages  ## force on the paths that need stress: FORCE=cold,asyncio,windows, TESTS=paths, PART=1/3
	@TEST_FORCE=$(FORCE) PYTHONPATH=$(abspath tests/forced) $(PYTEST) $(ONE_PART) $(BY_TEST) $(or $(TESTS),@tests/forced/processes.txt)

test-mutants: $(STAMP)  ## the long mutation tests, which CI leaves out
	@$(PYTEST) $(ONE_PART) $(BY_TEST) --long-mutants

# These are separate targets, so that `make --keep-going check` shows the failures of all.
CHECKS := $(addprefix check-,format lint types types-macos types-windows imports proto conventions)
$(CHECKS): $(STAMP)
check: $(CHECKS)  ## formatting, lint, types, import layers, generated code, conventions
check-format:
	@$(BIN)/ruff format --check $(CODE)
check-lint:
	@$(BIN)/ruff check $(CODE)
check-types:
	@$(BIN)/mypy --strict
check-types-macos:
	@$(BIN)/mypy --strict --platform darwin --cache-dir .mypy_cache/darwin -p agi.core.dht
check-types-windows:  # except the commands that Windows refuses
	@$(BIN)/mypy --strict --platform win32 --cache-dir .mypy_cache/win32 -p agi.core.dht \
	  --follow-imports silent --exclude 'dht/launch/|dht/cli/(screen|subprocesses)\.py'
check-imports:
	@$(BIN)/lint-imports
check-proto:
	@scripts/make_proto --check "$(BIN)"
check-conventions:
	@$(BIN)/python -m pytest -q -n 0 tests/core/dht/test_tidy.py tests/core/dht/test_prose.py

test-macos: $(STAMP) $(if $(SHORT),,$(UV))  ## the everyday tests on a Mac, or under its limits: SHORT=1
	@scripts/test_macos "$(VENV)" dist/macos -n $(WORKERS) --dist loadfile --timeout 600 $(LAPTOP_TESTS) \
	  $(if $(SHORT),,$(MORE_MACOS_TESTS))
ifeq ($(SHORT),)
	@scripts/test_macos "$(VENV)" dist/macos -n $(WORKERS) $(LAPTOP_UNIT_TESTS)
	@scripts/laptop_frameworks $(UV) dist/macos-frameworks --python $(BIN)/python
	@PYTHONPATH=$(abspath dist/macos-frameworks) scripts/test_macos "$(VENV)" dist/macos $(LAPTOP_INTEGRATIONS)
endif

# These scripts install their environment before they run pytest.
dist/frameworks/.installed: pyproject.toml
	@scripts/test_frameworks "$(PYTHON)" dist/frameworks --version

dist/redis/.installed: pyproject.toml
	@scripts/test_redis "$(PYTHON)" dist/redis --version

test-environments: dist/frameworks/.installed dist/redis/.installed

test-frameworks: dist/frameworks/.installed  ## the integrations, with their frameworks' test suites: ONLY=langgraph, PART=1/3
	@scripts/system_packages frameworks
	@scripts/test_frameworks "$(PYTHON)" dist/frameworks $(ONE_PART) $(if $(ONLY),-k $(ONLY))

test-releases: $(STAMP) missing-packages dist/frameworks/.installed  ## the examples and manual of the last release on today's code
	@PYTHONPATH=. $(BIN)/python tests/releases/run.py --frameworks dist/frameworks/bin/python

test-docs: $(STAMP) docs missing-packages  ## the site's API reference, and its diagrams in a browser
	@$(BIN)/python -m pytest -n 0 tests/site

test-nodejs: $(STAMP)  ## the Node.js example over gRPC, while its node is killed
	@scripts/system_packages --require nodejs
	@mkdir -p dist/nodejs && cp examples/nodejs/package*.json dist/nodejs
	@npm ci --loglevel error --ignore-scripts --no-audit --no-fund --prefix dist/nodejs
	@NODE_PATH=$(abspath dist/nodejs/node_modules) $(BIN)/python -m pytest -n 0 tests/nodejs

test-typing: $(STAMP)  ## users' programs under mypy and pyright
	@scripts/system_packages --require nodejs
	@npm install --loglevel error --ignore-scripts --no-audit --no-fund --prefix dist/pyright pyright@1.1.414
	@PYRIGHT=$(abspath dist/pyright/node_modules/.bin/pyright) $(BIN)/python -m pytest -n 0 tests/typing

test-redis: dist/redis/.installed  ## Redis applications and their test suites, against the Redis port
	@scripts/test_redis "$(PYTHON)" dist/redis $(ONE_PART) $(if $(ONLY),-k $(ONLY))

test-redis-backlog:  ## task queues with large backlogs, beside a real Redis; takes hours and needs npm: SCALE=0.1, ONLY=celery
	@scripts/test_redis "$(PYTHON)" dist/redis --backlog $(or $(SCALE),1) -k "test_backlog$(if $(ONLY), and $(ONLY))"

test-rdma: $(STAMP)  ## RDMA in an emulated machine; needs root on Debian
	@scripts/test_rdma "$(VENV)"

test-site: $(STAMP)  ## emulated hosts with NFS, sshd and Slurm; needs root on Debian: ONLY="serve sbatch"
	@$(BIN)/python -m lab site $(addprefix --only ,$(ONLY))

test-physical: $(RUNS)  ## kill a node under load on a Slurm cluster, and print a report: ARGS="-N5 --partition=short"
	@$(BIN)/python -m lab physical $(ARGS)

test-containers: $(STAMP)  ## the image, the compose file and the chart; needs root on Debian
	@ENGINE=$(ENGINE) timeout --signal INT --kill-after 60 1800 $(BIN)/python -m pytest -n 0 -rs --timeout 1200 --durations 5 tests/containers

dist/kubernetes/bin/kubectl:
	@micromamba create -qy -p $(abspath dist/kubernetes) -c conda-forge kubernetes-client kubernetes-helm kubernetes-server etcd

dist/launchers/.installed: | $(STAMP)
	@for name in impi_rt mpich openmpi; do micromamba create -qy -p $(abspath dist/launchers)/$$name -c conda-forge $$name || exit; done
	@DS_BUILD_OPS=0 $(BIN)/python -m pip install -q --disable-pip-version-check --no-deps --upgrade \
	  --target dist/launchers/deepspeed deepspeed einops hjson msgpack ninja py-cpuinfo
	@touch $@

test-deployments: $(STAMP) dist/kubernetes/bin/kubectl dist/launchers/.installed dist/frameworks/.installed  ## real Slurm, sshd, launchers and Kubernetes scheduler; needs root on Debian, and micromamba: ONLY=batch
	@scripts/system_packages --require deployments
	@PATH="$(abspath $(BIN)):$$PATH:$(abspath dist/kubernetes/bin)" $(PYTEST) -n 0 -rs --timeout 300 tests/deployments $(if $(ONLY),-k "$(ONLY)")

test-oldest:  ## the quick tests with the oldest libraries that pyproject.toml allows
	@scripts/test_oldest "$(PYTHON)" dist/oldest

test-wheels: $(UV)  ## check that the package installs from wheels alone on macOS and Windows
	@scripts/check_wheels $(UV)

test-windows: $(UV)  ## the everyday tests under Wine: SHORT=1
	@scripts/test_windows $(UV) dist/windows -n 0 --timeout 600 $(LAPTOP_TESTS)
ifeq ($(SHORT),)
	@scripts/test_windows $(UV) dist/windows -n 0 --timeout 600 $(LAPTOP_UNIT_TESTS)
	@scripts/laptop_frameworks $(UV) dist/windows/frameworks --python-platform x86_64-pc-windows-msvc --python-version 3.11
	@WINE_PYTHONPATH=Z:$(abspath dist/windows/frameworks) scripts/test_windows $(UV) dist/windows $(LAPTOP_INTEGRATIONS)
endif

test-pythons:  ## `make test` on other Python versions: PYTHONS="3.12 3.13 3.14 3.15"
	@scripts/test_pythons $(or $(PYTHONS),3.12 3.13 3.14 3.15)

test-bindings: $(STAMP)  ## the storage tests on Python 3.15, and data that moves between the bindings: ROCKSDB="9.10 11.8"
	@scripts/test_bindings "$(BIN)/python" dist/bindings $(or $(ROCKSDB),9.10 11.8)

##@ Lab

sim: $(STAMP)  ## simulate clusters under faults: ARGS="--seeds 100"
	@$(BIN)/python -m lab sim $(ARGS)

sim-failover sim-links: sim-%: $(STAMP)
	@$(BIN)/python -m lab $* $(ARGS)

sim-mutants: $(STAMP)  ## show which seed catches each injected bug
	@PYTHONPATH=. $(BIN)/python tests/core/dht/simulation/mutants.py $(ARGS)
	@PYTHONPATH=. $(BIN)/python tests/core/dht/simulation/mutants_swarm.py

fuzz: $(STAMP)  ## fuzz every parser and a node's message handlers
	@$(BIN)/python tests/core/dht/fuzz/run.py $(ARGS)

bench-regressions: $(STAMP)  ## compare CPU time with the last release
	@[ -d dist/fsspec ] || $(BIN)/python -m pip install -q --disable-pip-version-check --target dist/fsspec fsspec
	@$(BIN)/python -m bench regressions $(ARGS)

bench-setup: $(STAMP)  ## install other stores' clients in dist/peers
	@scripts/bench_peers "$(VENV)" dist/peers

figures-setup: $(STAMP)  ## also install the rest of what the benchmarks compare with
	@scripts/figures_setup "$(VENV)" dist/peers dist/servers

figures:  ## regenerate the manual's figures, on an idle machine
	@[ -d dist/peers/node_modules ] || { echo "run make figures-setup first" >&2; exit 1; }
	@PATH="$(abspath dist/peers/bin):$$PATH" PYTHONPYCACHEPREFIX=$(abspath dist/bytecode) python -m bench figures $(ARGS)

##@ Maintain

format: $(STAMP)  ## format the code and sort its imports
	@$(BIN)/ruff format $(CODE)
	@$(BIN)/ruff check --fix $(CODE)

docs:  ## build the documentation site in dist/site; SERVE=1 previews it
	@scripts/site/build "$(PYTHON)" dist/mkdocs $(if $(SERVE),serve,build)

screenshot: $(STAMP)  ## retake docs/console.png; needs Chromium
	@$(BIN)/python scripts/site/screenshot.py docs/console.png

# Writes a Python program's output to a file, which stays intact if the program fails.
write = @text=$$($(BIN)/python $2) && printf '%s\n' "$$text" >$1

generate: proto  ## regenerate the gRPC code, the blocking client, dashboards and reference pages
	@$(BIN)/python scripts/sync_docstrings.py
	@$(BIN)/python scripts/dashboards.py configs/monitoring/grafana
	$(call write,docs/reference/configuration.md,-m agi.core.dht.config docs)
	$(call write,configs/dht_config.yaml,-m agi.core.dht.config example)
	$(call write,docs/reference/errors.md,scripts/error_catalogue.py)
	$(call write,docs/reference/alerts.md,scripts/alerts_page.py)
	$(call write,docs/reference/commands.md,scripts/commands_page.py)
	$(call write,docs/reference/limits.md,scripts/limits_page.py)

proto: $(STAMP)  ## regenerate the gRPC code from dht.proto
	@scripts/make_proto --write "$(BIN)"

LOCK := uv pip compile -q --universal --python-version 3.11 --upgrade --generate-hashes \
  --no-emit-index-url --no-emit-find-links --no-header

lock: $(STAMP)  ## re-resolve the dependencies into requirements.lock (needs `uv`)
	@$(LOCK) pyproject.toml --extra redis --group dev -o requirements.lock
	@$(LOCK) scripts/site/requirements.in -o scripts/site/requirements.lock
