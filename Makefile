# `make` alone lists the targets in COMMON, and `make help-all` each one that has a comment after `##`.

# Where rustup puts cargo, if the shell has not been told.
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin
# With the default, /bin/sh, make starts simple commands itself, and Apple's make ignores that PATH for them.
SHELL := sh

include tools/prerequisites.mk .ci/steps.mk

.DEFAULT_GOAL := help
.PHONY: $(shell sed -n 's/^\([a-z][a-z-]*\):.*/\1/p' $(MAKEFILE_LIST))

COMMON := demo quick test test-others test-python test-node test-java test-go fmt lint bench test-long check help-all
# Prints the targets with a comment whose names match the argument of the call.
list = sed -n 's/^\([a-z-]*\):.*\#\# /\1 /p' $(MAKEFILE_LIST) | grep -E $(1) | \
	while read -r target text; do printf '  make %-23s %s\n' "$$target" "$$text"; done

help:
	@for name in $(COMMON); do $(call list,"^$$name "); done

help-all: ## List these and the less common targets
	@echo 'Tests:'; $(call list,'^(quick|test|chaos|fuzz|model|check)')
	@echo 'Others:'; $(call list,-v '^(quick|test|chaos|fuzz|model|check)')

demo: ## Watch a paused lock holder wake up, write, and be refused (LOCKS=etcd or zookeeper)
	@tools/install-dependencies build $(filter etcd zookeeper,$(LOCKS))
	@# With an example, cargo gives all crates the features of the tests, so `make test` can reuse them.
	@cargo build --bin fencegate --example stale_writer
	@$(if $(LOCKS),tools/demo target/debug/fencegate $(LOCKS),target/debug/fencegate demo)

demo-picture: ## Draw the README's picture anew, from a run of the demo
	@tools/install-dependencies build
	cargo run --quiet -- demo | tools/draw-demo >docs/demo.svg

ONLY ?= core handover:: enter:: protected_tables:: sql_leases:: records::
quick: format-check ## Check a change in minutes: lints, unit tests, and the fencing rule (ONLY="gateway rows::")
	@tools/install-dependencies core
	@tools/generate-schema --check
	cargo clippy -- -D warnings
	cargo test --quiet --lib --bins
	@tools/test only $(ONLY)

test: ## Run the tests that need Rust and Postgres only, and list the others (installs Postgres if it is missing)
	@tools/install-dependencies core
	@tools/test core

test-others: ## Run the other tests, on real servers (installs those that are missing)
	@tools/install-dependencies test
	@tools/test others

test-interop: ## Run the tests with other programs that take the same locks (installs those that are missing)
	@tools/install-dependencies test
	cargo test $(TEST_FEATURES) --test lock_services interop::

test-failover: program clients ## Fail over a Patroni cluster under load, and measure the outage, in ten minutes (CASES=switchover)
	@tools/install-dependencies failover
	@PYTHONPATH=tests $(PYTHON) tests/outages/matrix.py $(or $(addprefix patroni:,$(CASES)),patroni)

test-outages: program node-client ## Break each part of the production setup under load, in 20 minutes (OUTAGES=etcd:cut-locks)
	@tools/install-dependencies gateways
	@PYTHONPATH=tests python3 tests/outages/matrix.py $(OUTAGES)

# Debian 12 lacks these extensions, so they are not part of `make check`.
EXTENSION_TEST := PYTHONPATH=clients:clients/behaviour $(PYTHON)
CLIENTS ?= python
test-citus: program $(VENV)/.ready ## Pause writers and kill workers of Citus (CLIENTS="python go")
	@$(EXTENSION_TEST) tests/extensions/citus.py $(CLIENTS)

test-timescaledb: $(VENV)/.ready ## Protect hypertables of an installed TimescaleDB
	@$(EXTENSION_TEST) tests/extensions/timescaledb.py

test-clients: test-python test-node test-java test-go test-behaviour ## Run the next five targets

test-python: program ## Run the tests and linters of the client for Python
	@tools/install-dependencies gateways
	@tools/test-python

test-node: program node-client ## Run the tests and linters of the client for Node.js
	@tools/install-dependencies gateways
	@clients/servers.py npm --prefix clients/typescript/test test --silent
	@npm --prefix clients/typescript run --silent lint

test-java: ## Run the tests, lints and the table of situations of the client for Java
	@tools/test-java

test-go: ## Run the tests, lints and the table of situations of the client for Go
	@tools/test-go

test-behaviour: program clients ## Run one table of situations with the clients for Rust, Python and Node.js
	@cargo build --quiet $(TEST_FEATURES) --example behaviour
	@clients/servers.py $(PYTHON) clients/behaviour/run.py
	@clients/servers.py $(PYTHON) clients/behaviour/reports.py

ifdef CLIENT
test-http-client:
	@tools/test-http-client $(URL) $(CLIENT)
else
HTTP_CLIENTS := http-python http-node http-rust
test-http-client: program clients ## Test clients of the HTTP API through a proxy that makes trouble (URL=gateway CLIENT=command)
	@tools/install-dependencies gateways
	@cargo build --quiet $(TEST_FEATURES) --example http_job
	clients/servers.py --locks etcd --production --tables $(MAKE) --no-print-directory -j3 $(HTTP_CLIENTS)
	clients/servers.py --locks zookeeper --production --tables $(MAKE) --no-print-directory -j3 $(HTTP_CLIENTS)
endif

example-two-services: program clients examples/two_services/node_modules/.ready ## Watch a token travel from a Python worker to a Node.js service
	@tools/install-dependencies gateways
	clients/servers.py --locks etcd $(PYTHON) examples/two_services/run.py
	clients/servers.py --locks zookeeper $(PYTHON) examples/two_services/run.py

dist: ## Build packages for this kind of machine: .deb, Python wheel, npm
	@tools/install-dependencies dist
	cargo build --profile dist --locked --features otel,zookeeper-tls
	@tools/dist target/dist/fencegate

test-dist: ## Install and try each package that `make dist` has built
	@tools/install-dependencies core dist
	@tools/test-dist

lint: clients examples/two_services/node_modules/.ready ## Check the scripts in Python, JavaScript and shell, the workflows, and docker-compose.yml
	@tools/lint $(VENV)

deny: ## Check the crates for advisories, licenses and sources
	tools/with-version cargo-deny cargo deny --all-features check --config .config/deny.toml

test-long: ## Run the checks that continuous integration leaves to the night, with all features, in an hour
	@PLAN=.ci/long-plan TEST_FEATURES=--all-features .ci/run $(FURTHER_STEPS)

check: ## Run continuous integration, test-long with all versions and combinations, and the slowest tests
	@.ci/run
	@POSTGRES_VERSIONS="14 15 16 17.6 17 18" NODE_VERSIONS="20 22 24 26" CASES=switchover EXAMPLES=50 \
		RELEASED_CLIENTS="python typescript java go" \
		ETCD_CLIENTS="python typescript" ZOOKEEPER_CLIENTS="python typescript" \
		FURTHER_STEPS="model each-feature test-dist-of-tests test-deploy \
		test-rust-libraries test-service-versions test-kubernetes test-failover test-outages" \
		$(MAKE) --no-print-directory test-long

PLATFORMS ?= macos linux-arm windows go python
check-platforms: $(VENV)/.ready ## Type-check for macOS, Windows and ARM, without an SDK (PLATFORMS=windows)
	@tools/install-dependencies platforms
	@MYPY=$(VENV)/bin/mypy tools/check-platforms $(PLATFORMS)

model: ## Explore the model of the fencing protocol: every state, and every defect
	@tools/install-dependencies build
	cargo test --release --package fencegate-model -- --nocapture --test-threads 1

# Without a sanitizer, as there is no unsafe code here.
# What it finds is in fuzz/artifacts: mend it, and keep the input in fuzz/seeds, where the tests look.
SECONDS ?= 30
FUZZED := tokens names merge_patches addresses token_headers paths conditions
fuzz: ## Make up tokens, names, URLs, headers and patches (SECONDS=30 for each kind)
	@tools/install-dependencies fuzz
	@set -e; for target in $(FUZZED); do \
		mkdir -p fuzz/corpus/$$target; \
		cargo +nightly fuzz run --sanitizer none --fuzz-dir fuzz $$target fuzz/corpus/$$target fuzz/seeds/$$target -- \
			-max_total_time=$(SECONDS) -max_len=600 -print_final_stats=1; \
	done

chaos: ## Inject faults into running clients and servers, and check their history (MINUTES=, LOCK_SERVICE=, FAULT=, SEED=)
	@tools/install-dependencies test
	cargo test $(TEST_FEATURES) --test chaos -- --nocapture --test-threads 1

bench: ## Measure the speed of leases and fenced writes beside peers, in 45 minutes (ROUNDS=1 SECONDS=1 for a trial)
	@tools/install-dependencies bench
	@cargo bench --profile dist --bench speed
	@echo
	@$(MAKE) --no-print-directory bench-clients
	@echo
	@# Whether the crowd costs leases depends on the processor, so only `make bench-fleet` has it.
	@$(MAKE) --no-print-directory bench-fleet FLEET="--crowd 0 $(FLEET)"

bench-fleet: ## Measure a fleet of workers behind nginx, and overload it, in 13 minutes (FLEET="--holders 10000")
	@tools/install-dependencies build gateways go
	@# With an example, this is the program that `make bench` has compiled already.
	@cargo build --quiet --profile dist --bin fencegate --example turns
	@FENCEGATE_TEST_PROGRAM=target/dist/fencegate PYTHONPATH=tests python3 benches/fleet/main.py $(FLEET)

bench-clients: clients ## Measure only the clients' rows, in six minutes
	@tools/install-dependencies build clients valgrind go
	@cargo build --quiet --profile dist --bin fencegate --example turns --example round_trips
	@tools/test-java build
	@FENCEGATE_TEST_PROGRAM=target/dist/fencegate $(PYTHON) benches/clients/main.py

fmt: ## Format the code
	cargo fmt --all

clean: ## Remove what was built
	cargo clean
