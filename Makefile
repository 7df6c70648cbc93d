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
# Many containers disable Python's bytecode cache, which would cost every test process 15 s or more of compilation.
# If pytest found this package's plugin by itself, it would also rewrite the assertions of the whole package.
PYTEST := env -u PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX=$(abspath $(VENV))/bytecode \
  $(BIN)/python -m pytest --disable-plugin-autoload -p xdist -p asyncio -p timeout -p pytest_cov -p agi_dht
# Tests go to idle workers one at a time, longest first (tests/conftest.py).
BY_TEST = -n $(WORKERS) --dist load --maxschedchunk 1
# Setting up a file's fixtures in every worker would take longer than its fast tests.
BY_FILE = -n $(FAST_WORKERS) --dist loadfile
ONE_PART = $(if $(DURATIONS),-p tests.durations) -p tests.selection $(addprefix --part ,$(PART))
SELECTION = $(ONE_PART) $(if $(ALL)$(SLOW),$(BY_TEST) $(if $(SLOW),--slow) $(if $(filter few 0,$(MUTANTS)),--few-mutants),$(BY_FILE) --fast)
QUICK_TESTS ?= @tests/quick.txt
# The modules of commands that Windows refuses.
NOT_ON_WINDOWS := dht/launch/|dht/cli/(screen|subprocesses)\.py
# What runs on macOS and Windows, here and in .github/workflows/platforms.yml. SHORT=1 runs only the first of these.
LAPTOP_TESTS = $(addprefix tests/core/dht/,end_to_end/test_laptop.py system $(if $(SHORT),,end_to_end/test_laptop_extended.py))
LAPTOP_UNIT_TESTS = -m "not heavy" $(QUICK_TESTS) tests/core/dht/integrations \
  $(patsubst %,tests/core/dht/security/test_%.py,audited_access certificate_authority renewal) \
  $(patsubst %,tests/core/dht/storage/test_%.py,encryption key_filter missing_files read_ahead record_cache retire rocksdb_scan sync_thread)
LAPTOP_INTEGRATIONS = tests/frameworks/test_documented_integrations.py -k "LangGraph or LangChain or joblib or Optuna"
MORE_MACOS_TESTS ?= $(addprefix tests/core/dht/,local_mode queues/test_queue_processes.py end_to_end/test_one_port.py \
  cli/test_cli_files.py cli/test_cli_locks.py)
STORAGE ?= memory,rocksdb
# Lists may also be space-separated: $(call list,a b) is a,b.
, := ,
list = $(subst $() ,$(,),$(strip $(subst $(,), ,$1)))

.PHONY: figures figures-setup bench-backup bench-cold bench-farm bench-regressions bench-variations run clean docs generate screenshot test-docs test test-quick test-flaky test-oldest test-pythons test-macos test-frameworks test-releases test-nodejs test-redis test-redis-backlog bench-redis test-containers test-deployments test-rdma test-wheels test-windows check format sim sim-failover sim-links sim-coverage sim-mutants sim-scale soak aging chaos fuzz bench bench-consensus bench-locks bench-links bench-tls bench-growth bench-load \
  bench-jobs bench-large bench-local bench-overload bench-peers bench-search bench-services bench-size bench-watch profile proto lock missing-packages system-packages help

define HELP
make run       demo: start three nodes, kill one, read everything back
make test      the fast tests, in about three minutes
make check     formatting, lint, types and import layers
make format    format the code and sort its imports
make generate  regenerate the gRPC code, the blocking client and reference pages
make sim       simulate clusters under faults: SEEDS=100, or SEED=7 to replay
make docs      build the documentation site

For all targets and their options:
  make help-run  help-test  help-simulate  help-benchmark  help-maintain
endef

help:
	@: $(info $(HELP))

help-%:
	@awk -v wanted=$* -f scripts/help.awk Makefile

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

run: $(RUNS)  ## demo on three nodes: store real files, kill a node, read everything back
	@$(BIN)/agi-dht demo

clean:  ## remove the environment and every cache
	@rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache .coverage*

##@ Test

system-packages:  ## install the Debian packages that CI needs, such as Redis and Slurm; needs root. For other targets: FOR="windows deployments containers rdma peers"
	@scripts/system_packages --install $(or $(FOR),python tests frameworks macos nodejs)

test: $(STAMP) missing-packages  ## the fast tests; SLOW=1 runs the others, and ALL=1 every test (PART=1/3: a third of them; MUTANTS=few: fewer mutation tests); COVERAGE=1 needs Python 3.14 to be fast; RECORD=1 chooses the fast tests anew
	@$(PYTEST) $(if $(RECORD),$(BY_FILE) -p tests.fast_selection,$(SELECTION)) \
	  $(if $(COVERAGE),--cov --cov-report=term:skip-covered $(if $(ALL),,--cov-fail-under=85))

test-quick: $(STAMP)  ## two minutes on 2 cores: node and client unit tests, without processes, stores or sockets
	@$(PYTEST) $(BY_TEST) -m "not heavy" $(QUICK_TESTS)

test-flaky: $(STAMP) missing-packages  ## repeat the real-time tests beside a CPU hog: PASSES=3, HOGS=1; only some: FILES="a b", or SINCE=commit for the changed files
	@$(BIN)/python scripts/test_flaky.py $(addprefix --passes ,$(PASSES)) $(addprefix --hogs ,$(HOGS)) \
	  $(addprefix --since ,$(SINCE)) $(FILES) -- $(PYTEST) $(BY_TEST)

test-forced: $(STAMP) missing-packages  ## the tests of exit, forks and gevent with the paths that need stress forced on (tests/forced): FORCE=cold,asyncio,windows, TESTS=paths, PART=1/3
	@TEST_FORCE=$(or $(FORCE),cold$(,)asyncio$(,)windows) PYTHONPATH=$(abspath tests/forced) $(PYTEST) $(ONE_PART) $(BY_TEST) $(or $(TESTS),@tests/forced/processes.txt)

test-mutants: $(STAMP)  ## the long mutation tests, which CI leaves out
	@$(PYTEST) $(ONE_PART) $(BY_TEST) --long-mutants

# These are separate targets, so that `make --keep-going check` shows the failures of all.
CHECKS := $(addprefix check-,format lint types types-macos types-windows imports proto conventions)
.PHONY: $(CHECKS) test-bindings test-environments test-forced test-mutants test-typing
$(CHECKS): $(STAMP)
check: $(CHECKS)  ## formatting, lint, types, import layers, generated code, project conventions
check-format:
	@$(BIN)/ruff format --check src lab tests bench examples
check-lint:
	@$(BIN)/ruff check src lab tests bench examples
check-types:
	@$(BIN)/mypy --strict
check-types-macos:
	@$(BIN)/mypy --strict --platform darwin --cache-dir .mypy_cache/darwin -p agi.core.dht
check-types-windows:
	@$(BIN)/mypy --strict --platform win32 --cache-dir .mypy_cache/win32 -p agi.core.dht \
	  --follow-imports silent --exclude '$(NOT_ON_WINDOWS)'
check-imports:
	@$(BIN)/lint-imports
check-proto:
	@scripts/make_proto --check "$(BIN)"
check-conventions:
	@$(BIN)/python -m pytest -q -n 0 tests/core/dht/test_tidy.py tests/core/dht/test_prose.py

test-macos: $(STAMP) $(if $(SHORT),,$(UV))  ## the README, the demo, local mode, the quick tests and integrations under the limits of macOS, or on a Mac: SHORT=1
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

test-frameworks: dist/frameworks/.installed  ## the integrations, with their frameworks' public test suites, in a separate environment: ONLY=langgraph, PART=1/3
	@scripts/system_packages frameworks
	@scripts/test_frameworks "$(PYTHON)" dist/frameworks $(ONE_PART) $(if $(ONLY),-k $(ONLY))

test-releases: $(STAMP) missing-packages dist/frameworks/.installed  ## the examples and manual of the last release on today's code
	@env -u PYTHONDONTWRITEBYTECODE PYTHONPATH=. $(BIN)/python tests/releases/run.py --frameworks dist/frameworks/bin/python

test-docs: $(STAMP) docs missing-packages  ## build the site, and check its API reference, and its diagrams in a browser
	@$(BIN)/python -m pytest -n 0 tests/site

test-nodejs: $(STAMP)  ## the Node.js example over gRPC, while its node is killed
	@scripts/system_packages --require nodejs
	@mkdir -p dist/nodejs && cp examples/nodejs/package*.json dist/nodejs
	@npm ci --loglevel error --ignore-scripts --no-audit --no-fund --prefix dist/nodejs
	@NODE_PATH=$(abspath dist/nodejs/node_modules) $(BIN)/python -m pytest -n 0 tests/nodejs

test-typing: $(STAMP)  ## right and wrong programs under mypy and pyright, and the first examples under mypy
	@scripts/system_packages --require nodejs
	@npm install --loglevel error --ignore-scripts --no-audit --no-fund --prefix dist/pyright pyright@1.1.414
	@PYRIGHT=$(abspath dist/pyright/node_modules/.bin/pyright) $(BIN)/python -m pytest -n 0 tests/typing

test-redis: dist/redis/.installed  ## Redis applications and the redis-py and Django test suites against the Redis port, in a separate environment
	@scripts/test_redis "$(PYTHON)" dist/redis $(ONE_PART) $(if $(ONLY),-k $(ONLY))

test-redis-backlog:  ## task queues with large backlogs, beside a real Redis; takes hours and needs npm: SCALE=0.1, ONLY=celery
	@scripts/test_redis "$(PYTHON)" dist/redis --backlog $(or $(SCALE),1) -k "test_backlog$(if $(ONLY), and $(ONLY))"

test-rdma: $(STAMP)  ## the native protocol over RDMA, in an emulated machine with soft-RoCE; needs root on Debian
	@scripts/test_rdma "$(VENV)"

test-containers: $(STAMP)  ## the image, the compose file and the Kubernetes chart in a private container engine; needs root on Debian
	@ENGINE=$(ENGINE) timeout --signal INT --kill-after 60 1800 $(BIN)/python -m pytest -n 0 -rs --timeout 1200 --durations 5 tests/containers

dist/kubernetes/bin/kube-scheduler:
	@micromamba create -qy -p $(abspath dist/kubernetes) -c conda-forge kubernetes-helm kubernetes-server etcd

test-deployments: $(STAMP) dist/kubernetes/bin/kube-scheduler  ## real Slurm, sshd, Kubernetes scheduler and host-local locks, in private namespaces; needs root on Debian, and micromamba: ONLY=batch
	@scripts/system_packages --require deployments
	@PATH="$(abspath $(BIN)):$$PATH:$(abspath dist/kubernetes/bin)" $(PYTEST) -n 0 -rs --timeout 300 tests/deployments $(if $(ONLY),-k "$(ONLY)")

format: $(STAMP)  ## format the code and sort its imports
	@$(BIN)/ruff format src lab tests bench examples
	@$(BIN)/ruff check --fix src lab tests bench examples

##@ Simulate

sim: $(STAMP)  ## the cluster simulation: SEEDS=n [FIRST=k], or SEED=k [TRACE=file] [SHRINK=1]; one workload with SWARM=1, FORMATION=1, TRANSACTIONS=1, COMMITS=1, ROUTES=1, QUEUES=1, SUBMITTED=1, GRAPHS=1, MAPS=1, PROGRAMS=1, SEARCHES=1 or SNAPSHOTS=1; PROFILE=churn TURN=lag
	@$(BIN)/python -m lab.run $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),1000) $(if $(FIRST),--first $(FIRST))) \
	  $(if $(SWARM),--swarm) $(if $(SHRINK),--shrink) \
	  $(if $(FORMATION),--formation) $(if $(TRANSACTIONS),--transactions) $(if $(COMMITS),--commits) $(if $(ROUTES),--routes) $(if $(QUEUES),--queues) $(if $(SUBMITTED),--submitted) $(if $(GRAPHS),--graphs) $(if $(MAPS),--maps) $(if $(PROGRAMS),--programs) $(if $(SEARCHES),--searches) $(if $(SNAPSHOTS),--snapshots) $(if $(PROFILE),--profile $(PROFILE)) $(if $(TURN),--turn $(TURN)) $(if $(TRACE),--trace $(TRACE))

sim-failover: $(STAMP)  ## failed calls and pauses of every kind of call when one simulated node fails: SEED, ROWS="put incr"
	@$(BIN)/python -m lab.failover $(addprefix --seed ,$(SEED)) $(if $(ROWS),--rows $(ROWS))

# With glibc's defaults, page faults on the large values would take most of the time.
sim-links: $(STAMP)  ## failed calls, bytes and time of a healthy simulated cluster on real links and slow disks: CELLS=put/8MB/regions/one/3, OTHERS=n
	@MALLOC_MMAP_THRESHOLD_=33554432 MALLOC_TRIM_THRESHOLD_=2000000000 $(BIN)/python -m lab.links $(CELLS) $(if $(OTHERS),--others $(OTHERS))

soak: $(STAMP)  ## the swarm's calls on real nodes, also through the blocking client and the Redis port: NODES=3 (0 for local mode), SECONDS=120, KEYS, SEED, FOLDER
	@$(BIN)/python -m lab.soak $(if $(NODES),--nodes $(NODES)) $(if $(SECONDS),--seconds $(SECONDS)) $(if $(KEYS),--keys $(KEYS)) \
	  $(if $(SEED),--seed $(SEED)) $(if $(FOLDER),--folder $(FOLDER))

aging: $(STAMP)  ## check that nothing grows under steady load: PROFILE=cluster or script, NODES, HOURS, FEATURES, SEED; or PROFILE=real, NODES, MINUTES, LOAD, SET
	@status=0; for profile in $(or $(PROFILE),script cluster); do \
	  $(BIN)/python -m lab.aging $$profile $(if $(NODES),--nodes $(NODES)) $(if $(HOURS),--hours $(HOURS)) $(if $(SEED),--seed $(SEED)) \
	    $(if $(FEATURES),--features $(subst $(,), ,$(FEATURES))) $(if $(MINUTES),--minutes $(MINUTES)) $(if $(LOAD),--load $(LOAD)) \
	    $(addprefix --set ,$(SET)) || status=1; \
	done; exit $$status

chaos: $(STAMP) missing-packages  ## fault injection on real nodes, with history checking: NODES=3,5, CHAOS_SECONDS=180, SEED=k, REPORT=folder
	@$(BIN)/python -m lab.chaos --seconds $(or $(CHAOS_SECONDS),180) $(if $(NODES),--nodes $(call list,$(NODES))) \
	  --report $(or $(REPORT),dist/chaos) $(if $(SEED),--seed $(SEED)) $(if $(WITHOUT),--without $(call list,$(WITHOUT))) \
	  $(if $(NO_NETWORK),--no-network)

fuzz: $(STAMP)  ## fuzz every parser and a node's message handlers: SECONDS=n, or one seed: SEED=k
	@$(BIN)/python tests/core/dht/fuzz/run.py --seconds $(or $(SECONDS),60) $(if $(SEED),--seed $(SEED)) \
	  $(if $(ONLY),--only "$(ONLY)")

sim-coverage: $(STAMP)  ## branch coverage of the core packages under the simulation alone: SEEDS=n, SWARM_SEEDS=n
	@$(BIN)/python -m lab.branch_coverage $(if $(SEEDS),--seeds $(SEEDS)) $(if $(SWARM_SEEDS),--swarm-seeds $(SWARM_SEEDS))

sim-mutants: $(STAMP)  ## mutation tests, in which the simulation must catch each injected bug: SEEDS=n per mutant
	@PYTHONPATH=. $(BIN)/python tests/core/dht/simulation/mutants.py --seeds $(or $(SEEDS),200)
	@PYTHONPATH=. $(BIN)/python tests/core/dht/simulation/mutants_swarm.py

##@ Test

test-oldest:  ## the quick tests with the oldest libraries that pyproject.toml allows
	@scripts/test_oldest "$(PYTHON)" dist/oldest

test-wheels: $(UV)  ## check that the package installs from wheels alone on macOS and Windows
	@scripts/check_wheels $(UV)

test-windows: $(UV)  ## the README's programs, the demo, the quick tests and integrations in a Windows Python under Wine: SHORT=1
	@scripts/test_windows $(UV) dist/windows -n 0 --timeout 600 $(LAPTOP_TESTS)
ifeq ($(SHORT),)
	@scripts/test_windows $(UV) dist/windows -n 0 --timeout 600 $(LAPTOP_UNIT_TESTS)
	@scripts/laptop_frameworks $(UV) dist/windows/frameworks --python-platform x86_64-pc-windows-msvc --python-version 3.11
	@WINE_PYTHONPATH=Z:$(abspath dist/windows/frameworks) scripts/test_windows $(UV) dist/windows $(LAPTOP_INTEGRATIONS)
endif

test-pythons:  ## `make test`, with its options, on other Python versions, each in its own environment: PYTHONS="3.12 3.13 3.14 3.15"
	@scripts/test_pythons $(or $(PYTHONS),3.12 3.13 3.14 3.15)

test-bindings: $(STAMP)  ## the storage tests on Python 3.15 with RocksDB from conda-forge, and data that moves between the bindings: ROCKSDB="9.10 11.8"
	@scripts/test_bindings "$(BIN)/python" dist/bindings $(or $(ROCKSDB),9.10 11.8)

##@ Benchmark

figures-setup: $(STAMP)  ## install the libraries and remaining servers that `make figures` compares with; needs micromamba
	@scripts/figures_setup "$(VENV)" dist/peers dist/servers

figures:  ## regenerate the documentation's figures, except keyword search and capacity, on an idle machine: ONLY=peers,redis, SMOKE=1
	@[ -d dist/peers/node_modules ] || { echo "run make figures-setup first" >&2; exit 1; }
	@PATH="$(abspath dist/peers/bin):$$PATH" NODE_PATH=$(abspath dist/peers/node_modules) \
	  env -u PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX=$(abspath dist/bytecode) \
	  dist/peers/bin/python -m bench.figures $(if $(ONLY),--only $(call list,$(ONLY))) $(if $(SMOKE),--smoke)

bench: $(STAMP)  ## throughput with the memory store and RocksDB; BARE=bench/bare_quorum.py to compare, ROUNDS, SECONDS, STORAGE, JSON=file
	@$(BIN)/python -m bench.limit $(if $(BARE),--bare $(BARE)) --rounds $(or $(ROUNDS),7) \
	  --seconds $(or $(SECONDS),3) --storage $(call list,$(STORAGE)) $(if $(JSON),--json $(JSON))

bench-peers: $(STAMP)  ## compare with Redis, Tarantool, etcd, NATS, ...: QUICK=1, PEERS=a,b, ROUNDS, SECONDS, BARE=program, JSON
	@scripts/bench_peers "$(VENV)" dist/peers
	@dist/peers/bin/python -m bench.peers $(if $(QUICK),--quick) $(if $(PEERS),--peers $(call list,$(PEERS))) $(if $(ROUNDS),--rounds $(ROUNDS)) \
	  $(if $(SECONDS),--seconds $(SECONDS)) $(if $(BARE),--bare $(BARE)) $(if $(JSON),--json $(JSON)) $(if $(FROM),--from $(FROM))

bench-links: $(STAMP)  ## real nodes beside etcd on links of 100 Mbit/s and 1 Gbit/s, in network namespaces; needs root
	@scripts/bench_peers "$(VENV)" dist/peers
	@dist/peers/bin/python -m bench.links

bench-consensus: $(STAMP) missing-packages  ## compare-and-set, counters, locks and transactions against puts; a partitioned node: ROUNDS, SECONDS, JSON
	@$(BIN)/python -m bench.consensus --rounds $(or $(ROUNDS),5) --seconds $(or $(SECONDS),2) $(if $(JSON),--json $(JSON))

bench-locks: $(STAMP)  ## handovers of one contended lock, beside etcd's lock service: ROUNDS, SECONDS
	@scripts/bench_peers "$(VENV)" dist/peers
	@dist/peers/bin/python -m bench.locks --rounds $(or $(ROUNDS),3) --seconds $(or $(SECONDS),3)

bench-variations: $(STAMP)  ## CPU time of gets and puts with a TTL, TLS, a node down and other variations: ROUNDS
	@$(BIN)/python -m bench.variations $(if $(ROUNDS),--rounds $(ROUNDS))

bench-regressions: $(STAMP)  ## CPU time of ordinary workloads against the last release; run it before each release: RELEASE, ROUNDS, ONLY
	@env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m bench.regressions $(addprefix --release ,$(RELEASE)) \
	  $(addprefix --rounds ,$(ROUNDS)) $(addprefix --only ,$(call list,$(ONLY)))

bench-overload: $(STAMP)  ## load at three times capacity, then at half: SECONDS, JSON
	@$(BIN)/python -m bench.overload --seconds $(or $(SECONDS),15) $(if $(JSON),--json $(JSON))

bench-services: $(STAMP)  ## agent sessions and plans while a node is killed; job queues against Redis: ROUNDS, SECONDS, CLIENTS, WORKERS, JSON
	@$(BIN)/python -m bench.services --rounds $(or $(ROUNDS),5) --seconds $(or $(SECONDS),5) --clients $(or $(CLIENTS),1) \
	  $(if $(JSON),--json $(JSON))
	@$(BIN)/python -m bench.queues --workers $(or $(WORKERS),1,8,32) --seconds $(or $(SECONDS),5)

bench-local: $(STAMP)  ## local mode against sqlite3 and diskcache: CALLS
	@[ -d dist/diskcache ] || $(BIN)/python -m pip install -q --disable-pip-version-check --target dist/diskcache diskcache
	@PYTHONPATH=$(abspath dist/diskcache) $(BIN)/python -m bench.local --calls $(or $(CALLS),2000)

bench-large:  ## large values against Redis and plain files, and a Zarr array, in the environment of test-frameworks: SIZES (KiB), ROUNDS
	@dist/frameworks/bin/python -m bench.large $(if $(SIZES),--sizes $(call list,$(SIZES))) $(if $(ROUNDS),--rounds $(ROUNDS))
	@dist/frameworks/bin/python -m bench.zarr_array

bench-backup: $(STAMP)  ## snapshots and restores against dump and load: KEYS, NODES
	@$(BIN)/python -m bench.backup --keys $(or $(KEYS),100000) --nodes $(or $(NODES),3)

bench-redis:  ## server CPU per job of Redis task queues, and per command by collection size, in the environment of test-redis-backlog
	@NODE_PATH=$(abspath dist/redis/node_modules) dist/redis/bin/python -m bench.redis_port

bench-jobs: dist/redis/.installed missing-packages  ## submit-to-result against RQ and Celery on a Redis that syncs: SECONDS, JSON
	@dist/redis/bin/python -m bench.jobs --seconds $(or $(SECONDS),5) $(if $(JSON),--json $(JSON))

bench-farm: $(STAMP)  ## a task farm beside Dask's scheduler: IN_FLIGHT=32,1024, JOBS, ROUNDS
	@[ -d dist/dask ] || $(BIN)/python -m pip install -q --disable-pip-version-check --target dist/dask distributed
	@PYTHONPATH=$(abspath dist/dask) $(BIN)/python -m bench.farm $(addprefix --in-flight ,$(call list,$(IN_FLIGHT))) \
	  $(addprefix --jobs ,$(JOBS)) $(addprefix --rounds ,$(ROUNDS))

bench-watch: $(STAMP)  ## notification latency and CPU time with many watchers: WATCHERS, PUTS
	@$(BIN)/python -m bench.watching --watchers $(or $(WATCHERS),100) --puts $(or $(PUTS),200)

bench-search: $(STAMP) $(if $(DATA),dist/frameworks/.installed)  ## vector search against Chroma, pgvector and Redis: SERVERS=directory of their binaries, ITEMS. Keyword search: DATA=file
	@$(if $(DATA),dist/frameworks/bin/python -m bench.keywords $(DATA),$(BIN)/python -m bench.search --items $(or $(ITEMS),8000) $(if $(SERVERS),--servers $(SERVERS)))

bench-tls: $(STAMP)  ## throughput with and without TLS, and the cost of authorization: ROUNDS, SECONDS, JSON
	@$(BIN)/python -m bench.tls $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(SECONDS),--seconds $(SECONDS)) \
	  $(if $(JSON),--json $(JSON))

bench-growth: $(STAMP)  ## scalability, also of a batch of jobs: DIMENSIONS=nodes,keys, KEYS_MAX=10000000, QUICK=1, JSON=file, PLOTS=folder
	@$(BIN)/python -m bench.growth $(if $(QUICK),--quick) $(if $(DIMENSIONS),--dimensions $(call list,$(DIMENSIONS))) \
	  $(if $(KEYS_MAX),--keys-max $(KEYS_MAX)) $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(SECONDS),--seconds $(SECONDS)) \
	  $(if $(FOLDER),--folder $(FOLDER)) $(if $(JSON),--json $(JSON)) $(if $(PLOTS),--plots $(PLOTS)) \
	  $(if $(READ),--read $(READ))
	@$(if $(READ)$(DIMENSIONS),true,$(BIN)/python -m bench.jobs --callers= --peers= --nodes 1 --batches $(if $(QUICK),$(call list,100 1000),$(call list,1000 10000 100000)))

bench-size: $(STAMP)  ## three nodes with much data, from a load to a restore: KEYS=10000000, GIB=5 of large values, READ_MS, SET; to resume: FOLDER, FROM=join, TO
	@$(BIN)/python -m bench.size $(addprefix --keys ,$(KEYS)) $(addprefix --large-gib ,$(GIB)) $(addprefix --set ,$(SET)) \
	  $(addprefix --folder ,$(FOLDER)) $(addprefix --from ,$(FROM)) $(addprefix --to ,$(TO)) $(addprefix --read-ms ,$(READ_MS))

bench-cold: $(STAMP)  ## three nodes whose reads wait for the disk; needs a C compiler: DELAYS_MS=0,0.2,1,4
	@$(BIN)/python -m bench.cold $(addprefix --delays-ms ,$(call list,$(DELAYS_MS)))

bench-load: $(STAMP)  ## cost per key in bulk loads of up to 3,000,000 keys, against Redis Cluster and etcd: KEYS_MAX, PEERS, JSON
	@scripts/bench_peers "$(VENV)" dist/peers
	@dist/peers/bin/python -m bench.load $(if $(KEYS_MAX),--keys-max $(KEYS_MAX)) $(if $(PEERS),--peers $(call list,$(PEERS))) \
	  $(if $(JSON),--json $(JSON))

profile: $(STAMP)  ## CPU profile of an operation, with py-spy: STORAGE, SECONDS, JSON
	@[ -d dist/py-spy ] || $(BIN)/python -m pip install -q --disable-pip-version-check --target dist/py-spy "py-spy>=0.4"
	@PATH="$(abspath dist/py-spy/bin):$$PATH" $(BIN)/python -m bench.where --storage $(call list,$(STORAGE)) $(if $(SECONDS),--seconds $(SECONDS)) \
	  $(if $(JSON),--json $(JSON))

sim-scale: $(STAMP)  ## NODES=256 whole nodes lose a rack; then failure detection and the ring at 10 to 5000 members: SIZES, PRESET, JOBS, RESULT=file, PLOTS=folder
	@$(BIN)/python -m lab.scale.rack_loss $(if $(NODES),--nodes $(NODES))
	@$(BIN)/python -m lab.scale.run $(if $(SIZES),--sizes $(call list,$(SIZES))) $(if $(PRESET),--preset $(PRESET)) \
	  $(if $(JOBS),--jobs $(JOBS)) $(if $(RESULT),--result $(RESULT)) $(if $(PLOTS),--plots $(PLOTS))

##@ Maintain

docs:  ## build the documentation site in dist/site, in a separate environment; SERVE=1 previews it at localhost:8000
	@scripts/site/build "$(PYTHON)" dist/mkdocs $(if $(SERVE),serve,build)

screenshot: $(STAMP)  ## retake docs/console.png from a cluster of three nodes; needs Chromium
	@$(BIN)/python scripts/site/screenshot.py docs/console.png

# Writes a Python program's output to a file, which stays intact if the program fails.
write = @text=$$($(BIN)/python $2) && printf '%s\n' "$$text" >$1

generate: proto  ## regenerate the gRPC code, the blocking client's methods and docstrings, the dashboards, and the reference pages
	@$(BIN)/python scripts/sync_docstrings.py
	@$(BIN)/python scripts/dashboards.py configs/monitoring/grafana
	$(call write,docs/configuration.md,-m agi.core.dht.config docs)
	$(call write,configs/dht_config.yaml,-m agi.core.dht.config example)
	$(call write,docs/errors.md,scripts/error_catalogue.py)
	$(call write,docs/limits.md,scripts/limits_page.py)

proto: $(STAMP)  ## regenerate the gRPC code from dht.proto
	@scripts/make_proto --write "$(BIN)"

lock: $(STAMP)  ## re-resolve the dependencies into requirements.lock (needs `uv`)
	@uv pip compile pyproject.toml --extra redis --group dev --universal --python-version 3.11 \
	  --generate-hashes --no-emit-index-url --no-emit-find-links --no-header --upgrade -o requirements.lock -q
	@uv pip compile scripts/site/requirements.in --universal --python-version 3.11 \
	  --generate-hashes --no-emit-index-url --no-emit-find-links --no-header --upgrade -o scripts/site/requirements.lock -q
