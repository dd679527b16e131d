# `make` alone lists the targets in COMMON, and `make help-all` each one that has a comment after `##`.

# Where rustup puts cargo, if the shell has not been told.
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin

# Builds the program that tests start. They all have the same features, so that everything is compiled once.
BUILD := cargo test --quiet --all-features --no-run --test program

# The Python that runs the linters, the adapter of the behaviour table, the examples and the benchmarks.
VENV := target/venv
PYTHON := $(VENV)/bin/python

.DEFAULT_GOAL := help
.PHONY: $(shell sed -n 's/^\([a-z][a-z-]*\):.*/\1/p' Makefile)

COMMON := demo quick test test-others test-python test-node test-java test-go fmt lint bench check help-all
# Prints the targets with a comment whose names match the argument of the call.
list = sed -n 's/^\([a-z-]*\):.*\#\# /\1 /p' $(MAKEFILE_LIST) | grep -E $(1) | \
	while read -r target text; do printf '  make %-23s %s\n' "$$target" "$$text"; done

help:
	@for name in $(COMMON); do $(call list,"^$$name "); done

help-all: ## List all targets
	@echo 'Tests:'; $(call list,'^(quick|test|chaos|fuzz|model|check)')
	@echo 'Others:'; $(call list,-v '^(quick|test|chaos|fuzz|model|check)')

demo: ## Watch a paused lock holder wake up, write, and be refused (LOCKS=etcd or zookeeper)
	@tools/install-dependencies build $(filter etcd zookeeper,$(LOCKS))
	@# With an example, cargo gives all crates the features of the tests, so `make test` can reuse them.
	@cargo build --bin fencegate --example stale_writer
	@tools/demo target/debug/fencegate $(LOCKS)

demo-picture: ## Draw the README's picture anew, from a run of the demo
	@tools/install-dependencies build
	cargo run --quiet -- demo | tools/draw-demo >docs/demo.svg

ONLY ?= core handover:: enter:: protected_tables:: sql_leases:: records::
quick: format-check ## Check a change in minutes: lints, unit tests, and the fencing rule (ONLY="gateway rows::")
	@tools/install-dependencies core
	@tools/generate-schema --check
	cargo clippy --all-features -- -D warnings
	cargo test --quiet --all-features --lib --bins
	@TEST_FEATURES=--all-features tools/test only $(ONLY)

test: ## Run the tests that need Rust and Postgres only, and list the others (installs Postgres if it is missing)
	@tools/install-dependencies core
	@tools/test core

test-others: ## Run the other tests, on real servers (installs those that are missing)
	@tools/install-dependencies test
	@tools/test others

# Two parts of test-others: continuous integration runs the first beside other steps.
test-others-light:
	@TEST_FILTERSET='default()' tools/test others

test-others-heavy:
	@TEST_FILTERSET='not default()' tools/test others

# 17.6 leaves more rows out of transition tables than the versions around it.
POSTGRES_VERSIONS ?= 14 17.6 18
test-postgres-versions: ## Run the generated writes and orders on other versions of Postgres (POSTGRES_VERSIONS="14 18")
	@tools/install-dependencies core
	@failed=0; for version in $(POSTGRES_VERSIONS); do \
		echo "Postgres $$version"; \
		tools/with-version postgresql=$$version tools/test only core generated_ waiters::notifications:: || failed=1; \
		tools/with-version postgresql=$$version tools/test only gateway database_timeouts:: || failed=1; \
	done; exit $$failed

# Debian has earlier ones.
SERVICE_VERSIONS ?= etcd=3.6.17 zookeeper=3.9.4 redis-server=8 valkey-server=9
test-service-versions: ## Run the tests of the lock services on their current versions
	@tools/install-dependencies test go java
	@failed=0; for version in $(SERVICE_VERSIONS); do \
		echo "$$version"; \
		case $$version in *-server=*) services="redis redlock" ;; *) services=$${version%=*} ;; esac; \
		for target in core lock_services; do \
			TEST_FEATURES=--all-features tools/with-version $$version \
				tools/test only $$target $$services || failed=1; \
		done; \
	done; exit $$failed

test-interop: ## Run the tests with other programs that take the same locks (installs those that are missing)
	@tools/install-dependencies test
	cargo test --all-features --test lock_services interop::

test-failover: ## Fail over a Patroni cluster under load, and measure the outage, in ten minutes (CASES=switchover)
	@tools/install-dependencies failover
	@$(BUILD)
	@tests/failover/failover.py target/debug/fencegate $(CASES)

test-outages: program node-client ## Break each part of the production setup under load, in ten minutes (OUTAGES=etcd:cut-locks)
	@tools/install-dependencies gateways
	@PYTHONPATH=tests python3 tests/outages/matrix.py --clusters 2 $(OUTAGES)

test-outages-quick: program node-client
	@PYTHONPATH=tests python3 tests/outages/matrix.py --quick \
		etcd:cut-locks etcd:locks-slow zookeeper:gateway-silent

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

test-kubernetes: ## Pause a leader that client-go has elected on a real kube-apiserver
	@tools/with-version kubernetes-server=1.34 tools/test-go kubernetes

test-rust-libraries: ## Run the recipes for sqlx, tokio-postgres, diesel and SeaORM
	@tools/install-dependencies libpq
	@tools/test-rust-libraries

test-behaviour: program clients ## Run one table of situations with the clients for Rust, Python and Node.js
	@cargo build --quiet --all-features --example behaviour
	@clients/servers.py $(PYTHON) clients/behaviour/run.py
	@clients/servers.py $(PYTHON) clients/behaviour/reports.py

test-counter: program clients ## Let paused workers of all clients increment one counter
	@cargo build --quiet --all-features --example behaviour
	@tools/test-java build
	@tools/test-go build
	@clients/servers.py $(PYTHON) clients/behaviour/counter.py

# The clients have no code for a particular lock service, so one service for each client is enough.
ETCD_CLIENTS ?= python
ZOOKEEPER_CLIENTS ?= typescript
test-gateway-clients: program clients ## Run that table in the production setup, on etcd and on ZooKeeper
	@tools/install-dependencies gateways
	clients/servers.py --locks etcd --production $(PYTHON) clients/behaviour/run.py $(ETCD_CLIENTS)
	clients/servers.py --locks zookeeper --production $(PYTHON) clients/behaviour/run.py $(ZOOKEEPER_CLIENTS)

# The oldest supported version, and the newest LTS. `test-node` has compiled the tests, and run them with the
# version that is installed.
NODE_VERSIONS ?= 20 24
test-node-versions: ## After test-node: run its table of ways to write on other versions (NODE_VERSIONS=22)
	@failed=0; for version in $(NODE_VERSIONS); do \
		case $$(node --version) in "v$$version."*) continue ;; esac; \
		echo "Node.js $$version"; \
		tools/with-version nodejs=$$version \
			clients/servers.py npm --prefix clients/typescript run --silent test:ways || failed=1; \
	done; exit $$failed

test-released-clients: clients ## Run the released clients on this schema and through its upgrade, and these on a released one
	@tools/test-released-clients $(PYTHON)

test-api: ## Ask a running gateway what its OpenAPI description allows, and what it does not (SEED=7 EXAMPLES=50)
	@tools/install-dependencies api
	@$(BUILD)
	@tools/test-api

test-generated-client: program $(VENV)/.ready ## Use rows through a client that is generated from the OpenAPI description
	@PYTHONPATH=clients clients/servers.py $(PYTHON) tools/test-generated-client

test-twin-tables: program $(VENV)/.ready ## Compare generated requests for rows with the same writes in SQL (SEEDS=100)
	@tools/install-dependencies gateways
	@PYTHONPATH=clients $(PYTHON) tests/twin_tables/compare.py

test-deploy: ## Check the files for Kubernetes and systemd
	@tools/install-dependencies deploy
	@tools/test-deploy

ifdef CLIENT
test-http-client:
	@tools/test-http-client $(URL) $(CLIENT)
else
HTTP_CLIENTS := http-python http-node http-rust
test-http-client: program clients ## Test clients of the HTTP API through a proxy that makes trouble (URL=gateway CLIENT=command)
	@tools/install-dependencies gateways
	@cargo build --quiet --all-features --example http_job
	clients/servers.py --locks etcd --production --tables $(MAKE) --no-print-directory -j3 $(HTTP_CLIENTS)
	clients/servers.py --locks zookeeper --production --tables $(MAKE) --no-print-directory -j3 $(HTTP_CLIENTS)
endif

# A renewal times out after a third of the TTL, and dozens of clients share the machine with the gateways.
http-%: export TTL := 6
http-%: export TABLE := progress
http-%: export FENCEGATE_API_KEY = $(GATEWAY_API_KEY)
http-%: export FENCEGATE_CA = $(GATEWAY_CA)
http-python:
	PYTHONPATH=clients/python tools/test-http-client $(GATEWAY_URL) \
		$(PYTHON) clients/python/tests/http_job.py

http-node:
	tools/test-http-client $(GATEWAY_URL) node clients/typescript/test/http-job.mjs

http-rust:
	tools/test-http-client $(GATEWAY_URL) target/debug/examples/http_job

test-workers: program clients ## Run docker-compose.yml and docs/production.md, and restart the gateways of busy workers
	@tools/install-dependencies gateways test
	@PYTHONPATH=tests $(MAKE) --no-print-directory -j4 \
		workers-etcd workers-zookeeper workers-compose workers-page workers-doctor workers-limits

workers-compose:
	tools/with-version docker-compose docker-compose config --format json | $(PYTHON) tests/deployment/compose.py

workers-page:
	$(PYTHON) tests/deployment/production_page.py etcd
	$(PYTHON) tests/deployment/production_page.py zookeeper

workers-doctor:
	$(PYTHON) tests/deployment/doctor.py etcd
	$(PYTHON) tests/deployment/doctor.py zookeeper

workers-limits:
	$(PYTHON) tests/deployment/shipped_limits.py

workers-etcd workers-zookeeper:
	$(PYTHON) tests/deployment/restarts.py $(@:workers-%=%)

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

test-release: ## Set the repository's address on a copy, and check the versions and the crate's files
	@tools/install-dependencies build go
	@tools/test-release

lint: clients examples/two_services/node_modules/.ready ## Check the scripts in Python, JavaScript and shell, the workflows, and docker-compose.yml
	@tools/lint $(VENV)

deny: ## Check the crates for advisories, licenses and sources
	tools/with-version cargo-deny cargo deny --all-features check --config .config/deny.toml

check: ## Run continuous integration with all versions and combinations, then the long tests
	@POSTGRES_VERSIONS="14 15 16 17.6 17 18" NODE_VERSIONS="20 22 24 26" CASES=switchover EXAMPLES=50 \
		RELEASES="0.1.2 0.1.3 0.1.4 0.1.5 0.1.6" RELEASED_CLIENTS="python typescript java go" \
		ETCD_CLIENTS="python typescript" ZOOKEEPER_CLIENTS="python typescript" \
		.ci/run model each-feature test-dist-of-tests test-deploy \
		test-rust-libraries test-service-versions test-kubernetes test-failover test-outages

program:
	@tools/install-dependencies build
	@$(BUILD)

# With a low priority, because tests with short leases run meanwhile.
all-tests:
	nice cargo test --all-features --no-run --lib --bins --test '*'
	nice cargo build --all-features --example behaviour --example http_job

clients: node-client $(VENV)/.ready

node-client: clients/typescript/dist/schema.sql

# The build writes this file last.
clients/typescript/dist/schema.sql: clients/typescript/node_modules/.ready sql/schema.sql \
		$(wildcard clients/typescript/*.json clients/typescript/*.mjs) $(shell find clients/typescript/src)
	@npm --prefix clients/typescript run --silent build

clients/typescript/node_modules/.ready: $(addprefix clients/typescript/,package-lock.json test/package-lock.json)
	@tools/install-dependencies clients
	@npm --prefix clients/typescript ci --silent --no-audit --no-fund
	@npm --prefix clients/typescript/test ci --silent --no-audit --no-fund
	@touch $@

examples/two_services/node_modules/.ready: examples/two_services/package.json | node-client
	@npm --prefix examples/two_services install --silent --no-audit --no-fund --ignore-scripts
	@touch $@

$(VENV)/.ready: .config/requirements.txt
	@tools/install-dependencies clients
	@python3 -m venv $(VENV)
	@$(VENV)/bin/pip install --quiet --disable-pip-version-check --requirement $<
	@touch $@

# Packages of the program that the tests have compiled: a build for users takes minutes more.
test-dist-of-tests:
	@tools/install-dependencies core dist
	@$(BUILD)
	@tools/dist target/debug/fencegate
	@tools/test-dist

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
	cargo test --all-features --test chaos -- --nocapture --test-threads 1

bench: ## Measure the speed of leases and fenced writes beside peers, in 35 minutes (ROUNDS=1 SECONDS=1 for a trial)
	@tools/install-dependencies bench
	@cargo bench --profile dist --bench speed
	@echo
	@$(MAKE) --no-print-directory bench-clients
	@echo
	@$(MAKE) --no-print-directory bench-fleet

bench-fleet: ## Measure only a fleet of workers behind nginx, in five minutes (FLEET="--holders 10000")
	@tools/install-dependencies build gateways go
	@cargo build --quiet --profile dist --bin fencegate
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

format-check:
	cargo fmt --all --check

clippy:
	cargo clippy --workspace --all-targets --test chaos --all-features -- -D warnings

# The library with only Postgres.
features:
	cargo clippy --no-default-features --features postgres-base -- -D warnings

# Each feature by itself, as somebody may take just that one, and none at all.
FEATURES := etcd zookeeper zookeeper-tls redis postgres-base postgres sqlite-base sqlite axum gateway client-base client cli otel
each-feature:
	@set -e; for feature in "" $(FEATURES); do \
		echo "cargo clippy --lib --bins --no-default-features --features '$$feature' -- -D warnings"; \
		cargo clippy --quiet --lib --bins --no-default-features --features "$$feature" -- -D warnings; \
		RUSTDOCFLAGS=-Dwarnings cargo doc --quiet --lib --no-deps --no-default-features --features "$$feature"; \
	done
	@# What `make test` compiles. Continuous integration runs it with all features.
	cargo check --profile test --lib --bins --test core --test program

doc:
	RUSTDOCFLAGS=-Dwarnings cargo doc --no-deps --all-features

doctest:
	cargo test --doc --all-features
