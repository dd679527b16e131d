# What the tests need to have built first. The Makefile includes this file.

# Builds the program that tests start. They all have the same features, so that everything is compiled once.
BUILD := cargo test --quiet $(TEST_FEATURES) --no-run --test program

# The Python that runs the linters, the adapter of the behaviour table, the examples and the benchmarks.
VENV := target/venv
PYTHON := $(VENV)/bin/python

program:
	@tools/install-dependencies build
	@$(BUILD)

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
