# Development tasks. `make help` lists the common targets; CONTRIBUTING.md names the others.

.DEFAULT_GOAL := help
.PHONY: help setup run test test-changed test-long test-lowest test-django test-celery test-browser screenshots test-bench cost lint format types contracts check hostile fuzz lock audit release publish stream client stalls crowd docker-test drill filecopy compared deadletters underfire power rolling upgrades openapi pairs simulate swarm teeth chaos soak chaos-teeth ci-cluster ci-slow ci-extended docs site test-site clean

# raftq and its tests start many processes: with cached bytecode, each starts in half the time.
unexport PYTHONDONTWRITEBYTECODE

DATA ?= data
MINUTES ?= 10
# Stamp files: raftq is installed with its runtime dependencies, and with the development tools.
INSTALLED := .venv/.installed
DEVELOP := .venv/.installed-dev
LOWEST := .venv/lowest
DJANGO := .venv/django
TOOLS := server,chaos,examples,dev
# uv installs in a third of pip's time. pip is the fallback: it may be configured with a package index that uv is not.
UV := $(or $(shell command -v uv),.venv/bin/uv)
PIP := .venv/bin/python -m pip install --quiet --disable-pip-version-check
install = { test -x $(UV) || $(PIP) uv; } && $(UV) pip install --quiet --python .venv/bin/python -e '.[$(1)]' || $(PIP) -e '.[$(1)]'
# On a very new Python, some dependencies have no wheels yet and must be compiled.
NOT_INSTALLED := raftq was not installed, for the reason above. If a package could not be built: install a C compiler and the headers of Python, or take an older Python: rm -r .venv; make run PYTHON=python3.13
# The first Python that is 3.11 or newer.
PYTHON ?= $(shell for each in python3 python3.15 python3.14 python3.13 python3.12 python3.11; do \
	"$$each" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1 && { echo "$$each"; break; }; done)

help: ## Show this
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo "  CONTRIBUTING.md names the other targets."

setup: $(INSTALLED) ## Install raftq into .venv

$(INSTALLED): pyproject.toml setup.py
	@test -n "$(PYTHON)" || { echo "raftq needs Python 3.11 or newer, and none was found: install it, or name it: make PYTHON=/path/to/python3.12"; exit 1; }
	@echo "installing raftq into .venv with $(PYTHON)"
	@.venv/bin/python -c '' 2>/dev/null || $(PYTHON) -m venv --clear .venv || { rm -rf .venv; exit 1; }
	@$(call install,server) || { echo "$(NOT_INSTALLED)"; exit 1; }
	@touch $@

$(DEVELOP): $(INSTALLED)
	@echo "installing the tools for tests and checks"
	@$(call install,$(TOOLS))
	@touch $@

$(INSTALLED)-%: $(DEVELOP)
	@$(call install,$*)
	@touch $@

run: setup ## Start a cluster of three nodes, with a tour
	@.venv/bin/raftq up --tour --data $(DATA)

# Tests often wait for elections and timeouts, so three workers keep two cores busy.
PARALLEL := -n $(or $(JOBS),3) --no-loadscope-reorder
BY_FILE := $(PARALLEL) --dist loadfile
# tests/conftest.py decides the groups and their order.
BY_GROUP := $(PARALLEL) --dist loadgroup --durations 20
QUICK := not cluster and not long and not bench and not browser

test: $(DEVELOP) ## Run the quick tests, in about 4 minutes
	.venv/bin/pytest $(BY_FILE) -p tests.cpu_report -m "$(QUICK)"

test-changed: $(DEVELOP) ## Run the tests of what was changed since origin/main
	@.venv/bin/python -m tests.changed "$(QUICK)"

# The tests on clusters of real processes.
ci-cluster: $(DEVELOP)
	.venv/bin/pytest $(BY_GROUP) -m "cluster and not long and not bench"

# The slow tests: killed and overloaded clusters, power cuts, schemathesis, attacks, seeds of the simulator, and all others
# that use a second of CPU time or more.
test-long: $(DEVELOP)
	.venv/bin/pytest $(BY_GROUP) -m long

# ci-cluster and test-long, in the two parts that `.ci/run` and `.ci/run extended` run. The mark `extended` divides them.
SLOW := (long or (cluster and not bench))
ci-slow: $(DEVELOP)
	.venv/bin/pytest $(BY_GROUP) -m "$(SLOW) and not extended"

ci-extended: $(DEVELOP)
	.venv/bin/pytest $(BY_GROUP) -m "$(SLOW) and extended"

# The tests of the API and the node, with the lowest versions of its dependencies that pyproject.toml allows.
test-lowest: $(LOWEST)/.installed
	$(LOWEST)/bin/pytest $(BY_FILE) tests/api --ignore tests/api/test_event_loop_blocking.py \
		tests/node/test_cluster_file.py tests/node/test_exit_codes.py tests/node/test_https.py

# Test the task backend with Django 6, which needs Python 3.12 or newer. `make test` runs the same with Django 5.2.
test-django: $(DJANGO)/.installed
	$(DJANGO)/bin/pytest tests/django
	$(MAKE) test-django-tasks-0.9

# A short run with Django 5.2 and an older django-tasks, which is installed on top of .venv.
test-django-tasks-%: $(DEVELOP)
	.venv/bin/uv pip install --quiet --python .venv/bin/python --no-deps --target .venv/django-tasks-$* 'django-tasks==$*.*'
	PYTHONPATH="$(CURDIR)/.venv/django-tasks-$*" .venv/bin/pytest -m 'not long' tests/django/test_results.py tests/django/test_failures.py

# The Celery transport with the two newest versions of Celery, side by side. Each is installed on top of .venv.
test-celery: $(DEVELOP)
	$(MAKE) --jobs=2 test-celery-5.6 test-celery-5.7

test-celery-%: $(DEVELOP)
	.venv/bin/uv pip install --quiet --python .venv/bin/python --target .venv/celery-$* 'celery==$*.*' 'kombu==$*.*'
	PYTHONPATH="$(CURDIR)/.venv/celery-$*" .venv/bin/pytest tests/celery

# Test the dashboard in Chromium, against a real cluster. ONLY=stories selects tests by name.
test-browser: $(INSTALLED)-browser
	.venv/bin/pytest -m browser tests/browser $(if $(ONLY),-k '$(ONLY)')

# Take screenshots of the dashboard into docs/pictures; needs chromium.
screenshots: $(INSTALLED)-browser
	.venv/bin/python -m tests.browser.screenshots

# Smoke-test each benchmark with a small cluster and load.
test-bench: $(DEVELOP)
	.venv/bin/pytest -m bench

check: lint types contracts ## Check style, types and imports

lint: $(DEVELOP)
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .

format: $(DEVELOP) ## Correct the style
	.venv/bin/ruff check --fix .
	.venv/bin/ruff format .

types: $(DEVELOP)
	.venv/bin/mypy

contracts: $(DEVELOP)
	.venv/bin/lint-imports

# Attack a cluster with malformed, slow and oversized requests. Writes chaos/DESIGN.md.
hostile: $(DEVELOP)
	.venv/bin/python -m tests.hostile

# Fuzz each decoder of network input for SECONDS=30; HARNESS=NAME selects one harness.
fuzz: $(INSTALLED)-fuzz
	.venv/bin/python -m tests.fuzz $(if $(SECONDS),--seconds $(SECONDS)) $(HARNESS)

# Write deploy/requirements.lock; UPGRADE=1 upgrades the locked versions.
lock: $(DEVELOP)
	.venv/bin/python -m tests.release.lock $(if $(UPGRADE),--upgrade)

# Look for known vulnerabilities in the packages of the lock file.
audit: $(INSTALLED)-release
	.venv/bin/python -m tests.release.audit

release: $(INSTALLED)-release ## Build the packages into dist/, and try them in an empty environment
	REPOSITORY=$(URL) .venv/bin/python -m tests.release.build

# Upload the packages to PyPI, or where TWINE_REPOSITORY_URL says. URL=https://... is the public repository's URL.
publish:
	@test -n "$(URL)" || { echo "say where the repository is, for the links: make publish URL=https://..."; exit 1; }
	@$(MAKE) --no-print-directory release
	.venv/bin/twine upload dist/*

$(LOWEST)/.installed: $(DEVELOP)
	.venv/bin/uv venv --quiet --clear --python .venv/bin/python $(LOWEST)
	.venv/bin/uv pip compile --quiet --resolution lowest-direct --extra server pyproject.toml --output-file $(LOWEST)/versions.txt
	.venv/bin/uv pip install --quiet --python $(LOWEST) --constraints $(LOWEST)/versions.txt -e '.[$(TOOLS)]'
	@touch $@

# uv does not look into pyenv's folders by itself.
$(DJANGO)/.installed: $(DEVELOP)
	PATH="$$(printf %s: ~/.pyenv/versions/3.1[2-9]*/bin)$$PATH" .venv/bin/uv venv --quiet --clear --python '>=3.12' $(DJANGO)
	.venv/bin/uv pip install --quiet --python $(DJANGO) -e '.[server,dev]' 'django>=6,<7'
	@touch $@

bench: ## Measure throughput and latency; writes docs/benchmarks.md

# bench/DESIGN.md says what each benchmark measures and needs, and `python -m raftq.bench NAME --help` gives its defaults.
BENCHMARKS := bench failover steady catchup verify standby archive scale fleet overload fairness turns nodes sqs workers outbox peers dashboard
# The variables that each benchmark accepts: SECONDS=5 becomes --seconds 5.
bench: VARIABLES := SECONDS NAME
overload fairness turns nodes sqs fleet: VARIABLES := SECONDS
standby outbox peers: VARIABLES := SECONDS ROUNDS
workers: VARIABLES := ROUNDS
failover: VARIABLES := FAULTS RUNS ROUNDS
steady: VARIABLES := MINUTES
catchup: VARIABLES := MESSAGES
verify: VARIABLES := MEGABYTES
scale: VARIABLES := MESSAGES QUEUES
# The commands of raftq.bench, where they are not the name of the target.
bench: COMMANDS := load
fleet: COMMANDS := fleet sizing
peers: COMMANDS := peers peers-json
archive: COMMANDS := archive archive-list
# The systems that raftq is compared with.
sqs: COMPARED := moto[server]
workers: COMPARED := celery[redis] dramatiq[redis]>=2
dashboard: $(INSTALLED)-browser
flag = $(if $($(1)),--$(shell echo $(1) | tr A-Z a-z) $($(1)))

.PHONY: $(BENCHMARKS)
$(BENCHMARKS): $(DEVELOP)
	$(if $(COMPARED),$(PIP) $(foreach name,$(COMPARED),'$(name)'))
	$(foreach command,$(or $(COMMANDS),$@),.venv/bin/python -m raftq.bench $(command) --data $(DATA) $(foreach name,$(VARIABLES),$(call flag,$(name))) &&) true

# Count the instructions per message on three nodes, and compare them with bench/cost/baseline.json. Needs valgrind and cc.
# ONLY=REGEX selects loads, FUNCTIONS=1 counts bytecodes by function, SAVE=1 writes the baseline, BASELINE=FILE names
# another baseline, SOURCE=FOLDER counts another checkout, and PORT=18950 is the first of six ports.
cost: $(DEVELOP)
	@.venv/bin/python -m raftq.bench.cost $(foreach name,BASELINE SOURCE PORT,$(call flag,$(name))) $(if $(ONLY),--only '$(ONLY)') $(if $(FUNCTIONS),--functions) $(if $(SAVE),--save)

# Aliases for benchmarks that were replaced.
stalls: scale
crowd: fleet
stream client: bench

# The life of a cluster with the manual's commands, from the set-up to a failback, on hosts made of namespaces. Needs root,
# and Debian's openssh-server, sudo, iproute2 and curl.
drill: $(DEVELOP)
	DRILL_TESTS=run .venv/bin/pytest --capture=no tests/drill

# Build the image and test cluster.yml. Starts a Docker engine if none runs.
docker-test: $(DEVELOP)
	DOCKER_TESTS=$${DOCKER_TESTS:-run} .venv/bin/pytest tests/docker --timeout 600

# One chaos run in a new folder.
CHAOS = .venv/bin/raftq chaos run --out "$$(mktemp -d)/run" $(if $(SEED),--seed $(SEED))

# Copy a file of LINES=100000 while leaders are killed.
filecopy: $(DEVELOP)
	$(CHAOS) --workload files --nemesis kill:leader --messages $(or $(LINES),100000)

# Ack, nack, reject, abandon and redrive MESSAGES=10000 while leaders are killed.
deadletters: $(DEVELOP)
	$(CHAOS) --workload dead-letters --nemesis kill:leader --messages $(or $(MESSAGES),10000)

# Enqueue, lease and ack for SECONDS=300 while leaders are killed.
underfire: $(DEVELOP)
	$(CHAOS) --workload queue --nemesis kill:leader --seconds $(or $(SECONDS),300)

# Restart the nodes of a cluster under load one after another, RUNS=3 times.
rolling: $(DEVELOP)
	for run in $$(seq $(or $(RUNS),3)); do $(CHAOS) --nemesis rolling || exit; done

# Upgrade a cluster under load from every release, with the commands of the manual. Needs the history of the repository.
upgrades: $(DEVELOP)
	UPGRADE_TESTS=all .venv/bin/pytest tests/released/test_upgrade.py

# Test a real cluster with schemathesis, including the boundary values of every field.
openapi: $(DEVELOP)
	OPENAPI_TESTS=all .venv/bin/pytest tests/cluster/test_openapi.py

# Test all pairs of features with another SEED=2, or all triples with SIZE=3, which needs about 2,000 scenarios.
# ONLY='send=topic, codec=both' runs one scenario, and REDUCE=1 finds the rows that make a scenario fail.
pairs: $(DEVELOP)
	.venv/bin/python -m tests.pairs $(foreach name,SEED SIZE JOBS,$(call flag,$(name))) $(if $(ONLY),--only '$(ONLY)') $(if $(REDUCE),--reduce)

# Demonstrate each feature that other queues have with one command; WORD=redrive selects features by name.
compared: $(DEVELOP)
	.venv/bin/python -m tests.cluster.features $(WORD)

# Cut the power of a cluster under load, ROUNDS=20 times. Needs fuse3.
power: $(DEVELOP)
	.venv/bin/python -m tests.power.rounds $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(SEED),--seed $(SEED))

simulate: $(DEVELOP) ## Simulate SEEDS=100 clusters under random faults
	.venv/bin/raftq simulate --coverage --seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)) $(if $(JOBS),--jobs $(JOBS))
	.venv/bin/raftq simulate --weather standbys --seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)) $(if $(JOBS),--jobs $(JOBS))
	.venv/bin/raftq simulate --weather copies --seeds 2 $(if $(FIRST),--first $(FIRST)) $(if $(JOBS),--jobs $(JOBS))
	.venv/bin/raftq simulate --weather pairs --seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)) $(if $(JOBS),--jobs $(JOBS))

# Random commands with small step limits in the state machine, for MINUTES=10 of CPU time. SEED=7 repeats one run.
swarm: $(DEVELOP)
	.venv/bin/python -m tests.queues.swarm --minutes $(MINUTES) $(if $(FIRST),--first $(FIRST)) $(if $(SEED),--seed $(SEED))

# Mutation tests: check that the simulator finds deliberate bugs. NAME=PART selects mutations by a part of their name.
teeth: $(DEVELOP)
	.venv/bin/python -m raftq.chaos.simulation.mutation_runner $(if $(JOBS),--jobs $(JOBS)) $(if $(NAME),--name $(NAME))

chaos: $(DEVELOP) ## Kill, pause and partition real nodes under load; writes chaos/DESIGN.md
	.venv/bin/python -m raftq.chaos.run_matrix --page chaos/DESIGN.md $(if $(SECONDS),--seconds $(SECONDS)) $(if $(CLUSTER),--cluster $(CLUSTER))

# Random faults for MINUTES=10; CLUSTER=docker for containers.
soak: $(DEVELOP)
	.venv/bin/raftq chaos run --nemesis mixed --seconds $$(($(MINUTES) * 60)) --cluster $(or $(CLUSTER),local) $(if $(SEED),--seed $(SEED))

# Mutation tests: check that chaos runs find deliberate bugs. NAME=PART selects bugs by a part of their name. Needs fuse3.
chaos-teeth: $(DEVELOP)
	.venv/bin/python -m tests.chaos.run_mutation_tests $(if $(NAME),--name "$(NAME)",--page chaos/DESIGN.md)

# Run the generators in tools/: they write the reference tables of docs/, and client/sync.py.
docs: $(DEVELOP)
	.venv/bin/python -m tools.docs_tables docs
	.venv/bin/python -m tools.command_table docs
	.venv/bin/python -m tools.sync_client_generator
	.venv/bin/python -m tools.python_api_page docs

# The JavaScript library that renders the diagrams of the manual.
MERMAID := build/mermaid

site: $(INSTALLED)-site $(MERMAID) ## Build the manual as pages with a search, into build/site
	REPOSITORY=$(URL) .venv/bin/sphinx-build --quiet --fail-on-warning --keep-going -c docs/site . build/site
	@cp build/site/README.html build/site/index.html
	@echo "open build/site/index.html"

$(MERMAID):
	@command -v npm >/dev/null || { echo "make site needs npm: install Node.js"; exit 1; }
	@mkdir -p $@.new
	@cd $@.new && npm pack --silent mermaid@11 >/dev/null && tar xzf mermaid-*.tgz --strip-components=2 --exclude='*.map' \
		package/dist/mermaid.esm.min.mjs package/dist/chunks/mermaid.esm.min && rm mermaid-*.tgz
	@mv $@.new $@

test-site: site
	SITE=build/site .venv/bin/pytest tests/docs/test_site.py tests/docs/test_built_site.py

# Remove everything that setup, tests and tools wrote, except ./data.
clean:
	rm -rf .venv .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache build dist src/*.egg-info
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
