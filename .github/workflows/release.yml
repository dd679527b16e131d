# A tag such as v1.2.3 builds the packages, tries each of them, and attaches them to a release.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    strategy:
      matrix:
        # The oldest Linux that GitHub has: a program runs with the C library that it was linked with, or a newer one.
        os: [ubuntu-22.04, ubuntu-22.04-arm, macos-15]
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install stable --profile minimal
      - name: Install the servers that test-dist starts
        if: runner.os == 'macOS'
        run: |
          brew install postgresql@17 pgbouncer redis
          echo "$(brew --prefix postgresql@17)/bin" >> "$GITHUB_PATH"
      - run: make dist
      - run: make test-dist
      - name: Leave the files that are the same for every platform to one job
        if: matrix.os != 'ubuntu-22.04'
        run: rm dist/*-none-any.whl dist/fencegate-[0-9]*.tgz dist/*.sql
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.os }}
          path: dist

  release:
    needs: packages
    permissions:
      contents: write
    runs-on: ubuntu-latest
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - env:
          GH_TOKEN: ${{ github.token }}
          TAG: ${{ github.ref_name }}
        run: gh release create "$TAG" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --draft --generate-notes
