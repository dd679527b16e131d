# The steps of the plans in .ci and of `make check` that you rarely run by themselves. The Makefile includes this.

# The plans split test-others in two ways. `default()` are the tests that can run beside other steps, and LONG
# are those of the long plan.
NEXTEST := NEXTEST_NO_TESTS=pass tools/with-version cargo-nextest tools/test
LONG := (binary(program) | binary(core) & test(/^(defects|database::database_load)::/))

test-others-light:
	@TEST_FILTERSET='default() - $(LONG)' $(NEXTEST) others

test-others-heavy:
	@TEST_FILTERSET='not default() - $(LONG)' $(NEXTEST) others

test-long-light:
	@TEST_FILTERSET='default() & $(LONG)' $(NEXTEST) others

test-long-heavy:
	@TEST_FILTERSET='not default() & $(LONG)' $(NEXTEST) others

# These modules have tests that need otel or zookeeper-tls.
test-optional-features: export TEST_FEATURES := --all-features
test-optional-features:
	@$(NEXTEST) core
	@TEST_FILTERSET='test(/traces::|tls_and_logins::|certificates::/)' $(NEXTEST) others

test-java-versions: ## Test the Java client with an older Spring Boot and a newer Java, and install it
	@tools/test-java versions
	@tools/test-java install

test-go-versions: ## Test the Go client with a newer Go, and install it
	@tools/test-go newest
	@tools/test-go install

# 17.6 leaves more rows out of transition tables than the versions around it.
POSTGRES_VERSIONS ?= 14 17.6 18
test-postgres-versions: ## Run the generated writes and orders on other versions of Postgres (POSTGRES_VERSIONS="14 18")
	@tools/install-dependencies core
	@failed=0; for version in $(POSTGRES_VERSIONS); do \
		echo "Postgres $$version"; \
		tools/with-version postgresql=$$version tools/test only core generated_ waiters::notifications:: || failed=1; \
		tools/with-version postgresql=$$version tools/test only gateway database_timeouts:: \
			altered_tables:: catalog_cost:: exhausted_tables:: reserved_connections || failed=1; \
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

test-outages-quick: program node-client
	@PYTHONPATH=tests python3 tests/outages/matrix.py --quick \
		etcd:cut-locks etcd:locks-slow zookeeper:gateway-silent

test-kubernetes: ## Pause a leader that client-go has elected on a real kube-apiserver
	@tools/with-version kubernetes-server=1.34 tools/test-go kubernetes

test-rust-libraries: ## Run the recipes for sqlx, tokio-postgres, diesel and SeaORM
	@tools/install-dependencies libpq
	@tools/test-rust-libraries

test-counter: program clients ## Let paused workers of all clients increment one counter
	@cargo build --quiet $(TEST_FEATURES) --example behaviour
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

# The oldest supported version, and the newest LTS. `test-node` uses the version that is installed.
NODE_VERSIONS ?= 20 24
test-node-versions: node-client ## Run the table of ways to write on other versions of Node.js (NODE_VERSIONS=22)
	@npm --prefix clients/typescript/test run --silent pretest
	@failed=0; for version in $(NODE_VERSIONS); do \
		case $$(node --version) in "v$$version."*) continue ;; esac; \
		echo "Node.js $$version"; \
		tools/with-version nodejs=$$version \
			clients/servers.py npm --prefix clients/typescript run --silent test:ways || failed=1; \
	done; exit $$failed
	@tools/with-version bun=1.3 clients/servers.py bun --no-install clients/typescript/test/build/old-bun.js

# `require_token` uses FastAPI's internals. `test-python` uses the newest version.
test-fastapi-versions: program ## Run the tests of the FastAPI integration on the oldest supported FastAPI
	@tools/install-dependencies gateways
	@REQUIREMENTS=fastapi==0.121.1 tools/test-python tests/test_web_servers.py -k 'not router_mounts'

test-released-clients: clients ## Run the released clients on this schema and through its upgrade, and these on a released one
	@tools/test-released-clients $(PYTHON)

test-api: ## Ask a running gateway what its OpenAPI description allows, and what it does not (SEED=7 EXAMPLES=50)
	@tools/install-dependencies api
	@$(BUILD)
	@tools/test-api

test-generated-client: program $(VENV)/.ready ## Generate clients from the OpenAPI descriptions, and use them
	@tools/install-dependencies generators
	@PYTHONPATH=clients $(PYTHON) tests/generated_clients/run.py

test-twin-tables: program $(VENV)/.ready ## Compare generated requests for rows with the same writes in SQL (SEEDS=100)
	@tools/install-dependencies gateways
	@PYTHONPATH=clients $(PYTHON) tests/twin_tables/compare.py

test-deploy: ## Check the files for Kubernetes and systemd
	@tools/install-dependencies deploy
	@tools/test-deploy

# The parts of test-http-client. With a shorter TTL, renewals would time out, because dozens of clients share
# the machine with the gateways.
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

test-release: ## Set the repository's address on a copy, and check the versions and the crate's files
	@tools/install-dependencies build go
	@tools/test-release

# With a low priority, because tests with short leases run meanwhile.
all-tests:
	nice cargo test $(TEST_FEATURES) --no-run --lib --bins --test '*'
	nice cargo build $(TEST_FEATURES) --example behaviour

# Packages of the program that the tests have compiled: a build for users takes minutes more.
test-dist-of-tests:
	@tools/install-dependencies core dist
	@$(BUILD)
	@tools/dist target/debug/fencegate
	@tools/test-dist

# rustfmt does not wrap comments.
format-check:
	cargo fmt --all --check
	@if grep -rnE --include='*.rs' '.{111}' src | grep -E '^[^:]+:[0-9]+: *//'; then \
		echo "These comments must be wrapped at 110 columns" >&2; exit 1; \
	fi

clippy:
	cargo clippy --workspace --all-targets --test chaos --all-features -- -D warnings

# The library with only Postgres, and the core's tests with only the features that they declare.
features:
	cargo clippy --no-default-features --features postgres-base -- -D warnings
	cargo check --no-default-features --features postgres,sqlite,store --test core

# Each feature by itself, as somebody may take just that one, and none at all.
FEATURES := etcd zookeeper zookeeper-tls redis postgres-base postgres sqlite-base sqlite axum gateway client-base client cli otel
each-feature:
	@set -e; for feature in "" $(FEATURES); do \
		echo "cargo clippy --lib --bins --no-default-features --features '$$feature' -- -D warnings"; \
		cargo clippy --quiet --lib --bins --no-default-features --features "$$feature" -- -D warnings; \
		RUSTDOCFLAGS=-Dwarnings cargo doc --quiet --lib --no-deps --no-default-features --features "$$feature"; \
	done

doc:
	RUSTDOCFLAGS=-Dwarnings cargo doc --no-deps --all-features

doctest:
	cargo test --doc --all-features
