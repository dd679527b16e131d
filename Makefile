# `make` alone lists the targets. Each script in tests/run runs one suite, and describes its own arguments.

# Where rustup puts cargo, if the shell has not been told.
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin
# With the default, /bin/sh, make starts simple commands itself, and Apple's make ignores that PATH for them.
SHELL := sh
PYTHON := target/venv/bin/python

.PHONY: $(shell sed -n 's/^\([a-z][a-z-]*\):.*/\1/p' Makefile)

help:
	@sed -n 's/^\([a-z-]*\):.*## /\1 /p' Makefile | \
		while read -r target text; do printf '  make %-21s %s\n' "$$target" "$$text"; done

demo: ## Watch a paused lock holder wake up, write, and be refused (LOCKS=etcd or zookeeper)
	@tools/install-dependencies build $(filter etcd zookeeper,$(LOCKS))
	@cargo build --bin fencegate
	@$(if $(LOCKS),tools/demo target/debug/fencegate $(LOCKS),target/debug/fencegate demo)

example-two-services: ## Watch a token travel from a Python worker to a Node.js service
	@tools/build program node python two-services
	@tools/install-dependencies gateways
	clients/servers.py --locks etcd $(PYTHON) examples/two_services/run.py
	clients/servers.py --locks zookeeper $(PYTHON) examples/two_services/run.py

dist: ## Build packages for this kind of machine: .deb, Python wheel, npm
	@tools/install-dependencies dist
	cargo build --profile dist --locked --package fencegate-cli --features otel,zookeeper-tls
	@tools/dist target/dist/fencegate

# Tests

ONLY ?= core handover:: enter:: protected_tables:: sql_leases:: records::
quick: ## Check a change in minutes: lints, unit tests, and the fencing rule (ONLY="gateway rows::")
	@tools/lint-rust format
	@tools/install-dependencies core
	@tools/generate-schema --check
	cargo clippy -- -D warnings
	cargo test --quiet --lib --bins
	@tests/run/rust only $(ONLY)

test: ## Run the tests that need Rust and Postgres only, and list the others (installs Postgres if it is missing)
	@tools/install-dependencies core
	@tests/run/rust core

test-others: ## Run the other tests, on real servers (installs those that are missing)
	@tools/install-dependencies test
	@tests/run/rust others

CLIENTS ?= python node java go behaviour
test-clients: ## Run the clients' tests and linters, and the table of situations that they share (CLIENTS=go)
	@set -e; for client in $(CLIENTS); do tests/run/$$client; done

test-http-client: ## Test clients of the HTTP API through a proxy that injects faults (URL=gateway CLIENT=command)
	@$(if $(CLIENT),tests/run/http-client $(URL) $(CLIENT),tests/run/production http)

chaos: ## Inject faults into running clients and servers, and check their history (MINUTES=, LOCK_SERVICE=, FAULT=, SEED=)
	@tools/install-dependencies test
	cargo test $(TEST_FEATURES) --test chaos -- --nocapture --test-threads 1

test-outages: ## Break each part of the production setup under load, in 20 minutes (OUTAGES=etcd:cut-locks)
	@tools/build program node
	@tools/install-dependencies gateways
	@PYTHONPATH=tests python3 tests/outages/matrix.py $(OUTAGES)

test-failover: ## Fail over a Patroni cluster under load, and measure the outage, in ten minutes (CASES=switchover)
	@tools/build program node python
	@tools/install-dependencies failover
	@PYTHONPATH=tests $(PYTHON) tests/outages/matrix.py $(or $(addprefix patroni:,$(CASES)),patroni)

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

test-long: ## Run the checks that continuous integration leaves to the night, with all features, in an hour or two
	@TEST_FEATURES=--all-features .ci/run .ci/long-plan

check: ## Run continuous integration, test-long with all versions and combinations, and the slowest tests
	@.ci/run
	@POSTGRES_VERSIONS="14 15 16 17.6 17 18" EXAMPLES=50 \
		RELEASED_CLIENTS="python typescript java go" \
		ETCD_CLIENTS="python typescript" ZOOKEEPER_CLIENTS="python typescript" \
		TEST_FEATURES=--all-features .ci/run .ci/long-plan .ci/slowest-plan

# Static checks

lint: ## Check the scripts in Python, JavaScript and shell, the workflows, and docker-compose.yml
	@tools/build node python two-services
	@tools/lint target/venv

PLATFORMS ?= macos linux-arm windows go python
check-platforms: ## Type-check for macOS, Windows and ARM, without an SDK (PLATFORMS=windows)
	@tools/build python
	@tools/install-dependencies platforms
	@MYPY=target/venv/bin/mypy tools/check-platforms $(PLATFORMS)

deny: ## Check the crates for advisories, licenses and sources
	tools/with-version cargo-deny cargo deny --all-features check --config .config/deny.toml

# Benchmarks

bench: ## Measure the speed of leases and fenced writes beside peers, in 45 minutes (ROUNDS=1 SECONDS=1 for a trial)
	@tools/install-dependencies bench
	@cargo bench --profile dist --bench speed
	@echo
	@$(MAKE) --no-print-directory bench-clients
	@echo
	@# Whether the crowd costs leases depends on the processor, so only `make bench-fleet` has it.
	@$(MAKE) --no-print-directory bench-fleet FLEET="--crowd 0 $(FLEET)"

bench-clients: ## Measure only the clients' rows, in six minutes
	@tools/build node python
	@tools/install-dependencies build clients valgrind go
	@cargo build --quiet --profile dist --bin fencegate --example turns --example round_trips
	@tests/run/java build
	@FENCEGATE_TEST_PROGRAM=target/dist/fencegate $(PYTHON) benches/clients/main.py

bench-fleet: ## Measure a fleet of workers behind nginx, and overload it, in 13 minutes (FLEET="--holders 10000")
	@tools/install-dependencies build gateways go
	@# With an example, this is the program that `make bench` has compiled already.
	@cargo build --quiet --profile dist --bin fencegate --example turns
	@FENCEGATE_TEST_PROGRAM=target/dist/fencegate PYTHONPATH=tests python3 benches/fleet/main.py $(FLEET)
