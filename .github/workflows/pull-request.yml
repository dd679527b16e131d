# The plan of continuous integration, and the core's tests on every supported Postgres and on macOS.
name: pull request
on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          # The released clients come from the history.
          fetch-depth: 0
      - uses: ./.github/actions/languages
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
        with:
          workspaces: |
            . -> target
            . -> target/background
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/fencegate
            ~/.cache/go-build
            ~/.cache/pip
            ~/.m2/repository
            ~/.npm
            ~/go/pkg/mod
          key: packages-${{ hashFiles('Makefile', 'tests/run/*', 'clients/**/go.sum', 'clients/*/pom.xml', 'clients/*/pyproject.toml', 'clients/**/package-lock.json') }}
          restore-keys: packages-
      - run: .ci/run

  core:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04]
        postgres: ["14", "15", "16", "17", "18"]
        include:
          - { os: macos-15, postgres: "18" }
    runs-on: ${{ matrix.os }}
    # macOS is untested, so its job does not fail the workflow.
    continue-on-error: ${{ startsWith(matrix.os, 'macos') }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/languages
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
      - run: tools/with-version postgresql=${{ matrix.postgres }} make test

  platforms:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/languages
      - uses: Swatinem/rust-cache@v2
        with:
          workspaces: . -> target/platforms
      - run: make check-platforms

  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: docker compose up --build --wait
      - name: A paused worker is replaced, and its write is refused
        timeout-minutes: 3
        run: |
          sql() { docker compose exec -T postgres psql -XAt -U fencegate -c "$1"; }
          payer() { sql 'select paid_by from demo_invoice where paid_by is not null order by id desc limit 1'; }
          until holder=$(payer) && [ -n "$holder" ]; do sleep 1; done
          docker compose pause "$holder"
          until successor=$(payer) && [ "$successor" != "$holder" ]; do sleep 1; done
          count="select count(*) from demo_invoice where paid_by = '$holder'"
          paid=$(sql "$count")
          docker compose unpause "$holder"
          until docker compose logs "$holder" | grep -q 'is stale'; do sleep 1; done
          test "$(sql "$count")" = "$paid"
      - run: docker build --build-arg PROFILE=dev --tag fencegate .
      - name: The image starts without settings, and stops cleanly
        timeout-minutes: 3
        run: |
          docker run --detach --name gateway fencegate
          until [ "$(docker inspect --format '{{.State.Health.Status}}' gateway)" = healthy ]; do sleep 1; done
          docker stop gateway
          test "$(docker wait gateway)" = 0
      - if: failure()
        run: |
          docker compose logs --tail 100
          docker logs gateway

  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/languages
      - uses: mamba-org/setup-micromamba@v2
      - run: make deny
