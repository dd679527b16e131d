# The checks that take too long for each change. They run each night, and before a release.
name: long checks
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          # The released clients come from the history.
          fetch-depth: 0
      - uses: ./.github/actions/languages
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
      - run: make test-long

  debian-13:
    runs-on: ubuntu-24.04
    container:
      image: debian:13
      # The tests leave orphans to the first process, and keep their servers' data in /dev/shm.
      options: --init --shm-size 5g
    env:
      LANG: C.UTF-8
    timeout-minutes: 120
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates curl git make
      - uses: actions/checkout@v5
      # In a container, the checkout belongs to another user.
      - run: git config --global --add safe.directory "$PWD"
      - uses: ./.github/actions/languages
      - run: make demo test test-others
