# A tag such as v1.2.3 builds the packages, tries each of them, and publishes them. Each registry has a job of its
# own, so that one can be repeated alone.
#
# Before the first release, run `tools/set-repository https://github.com/OWNER/NAME`, and commit the result. Add the
# secrets CARGO_REGISTRY_TOKEN, PYPI_TOKEN, MAVEN_USERNAME, MAVEN_PASSWORD, MAVEN_GPG_KEY and MAVEN_GPG_PASSPHRASE.
# You must own the group on Maven Central.
#
# npm uses trusted publishing, which needs a package that exists. So the job `npm` fails in the first release. Publish
# the four .tgz files of the drafted release with `npm publish`. Then add this file as a trusted publisher of each
# package, and allow it to publish.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - run: tools/check-release "$GITHUB_REF_NAME"
      - run: rustup toolchain install stable --profile minimal
      - run: cargo package --package fencegate --package fencegate-gateway --package fencegate-cli --locked --all-features

  long:
    needs: check
    uses: ./.github/workflows/long.yml

  packages:
    needs: long
    strategy:
      matrix:
        # A program runs with the C library that it was linked with, or a newer one. The container keeps that
        # library old when GitHub retires a runner.
        include:
          - { os: ubuntu-24.04, container: "buildpack-deps:jammy" }
          - { os: ubuntu-24.04-arm, container: "buildpack-deps:jammy" }
          - { os: macos-15 }
    runs-on: ${{ matrix.os }}
    container: ${{ matrix.container }}
    steps:
      - uses: actions/checkout@v5
      # In a container, the checkout belongs to another user.
      - run: git config --global --add safe.directory "$PWD"
      - uses: ./.github/actions/languages
      - name: Install the servers that tests/run/dist starts
        if: runner.os == 'macOS'
        run: |
          brew install postgresql@17 pgbouncer redis
          echo "$(brew --prefix postgresql@17)/bin" >> "$GITHUB_PATH"
      - run: make dist
      - run: tests/run/dist
      - name: Leave the files that are the same for every platform to one job
        if: matrix.os != 'ubuntu-24.04'
        run: rm dist/*-none-any.whl dist/fencegate-[0-9]*.tgz dist/*.sql
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.os }}
          path: dist

  crate:
    needs: packages
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install stable --profile minimal
      - env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
        run: cargo publish --workspace --locked --no-verify

  pypi:
    needs: packages
    runs-on: ubuntu-latest
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - env:
          TWINE_USERNAME: __token__
          TWINE_PASSWORD: ${{ secrets.PYPI_TOKEN }}
        run: pipx run twine upload --skip-existing dist/*.whl

  npm:
    needs: packages
    permissions:
      id-token: write
    runs-on: ubuntu-latest
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - uses: actions/setup-node@v6
        with:
          # Trusted publishing needs npm 11.5.1 or newer.
          node-version: 26
          registry-url: https://registry.npmjs.org
      - name: Publish the programs, and then the client that depends on them
        run: |
          for package in ./dist/fencegate-[a-z]*.tgz ./dist/fencegate-[0-9]*.tgz; do
            npm publish "$package"
          done

  maven:
    needs: packages
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
          server-id: central
          server-username: MAVEN_USERNAME
          server-password: MAVEN_PASSWORD
          gpg-private-key: ${{ secrets.MAVEN_GPG_KEY }}
      - env:
          MAVEN_USERNAME: ${{ secrets.MAVEN_USERNAME }}
          MAVEN_PASSWORD: ${{ secrets.MAVEN_PASSWORD }}
          MAVEN_GPG_PASSPHRASE: ${{ secrets.MAVEN_GPG_PASSPHRASE }}
        run: mvn --batch-mode -f clients/java -P release -Dmaven.test.skip deploy

  go:
    needs: packages
    permissions:
      contents: write
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - name: Tag each module with its folder, which is how Go finds its versions
        run: |
          for module in clients/go clients/go/fencepgx clients/go/fenceetcd; do
            git push origin "HEAD:refs/tags/$module/$GITHUB_REF_NAME"
          done

  image-for-one-processor:
    needs: packages
    permissions:
      contents: read
      packages: write
    strategy:
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v5
      - env:
          TOKEN: ${{ github.token }}
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$(dpkg --print-architecture)"
          docker build --tag "$image" --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm "$image" --version
          echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          docker push "$image"

  image:
    needs: image-for-one-processor
    permissions:
      packages: write
    runs-on: ubuntu-latest
    steps:
      - env:
          TOKEN: ${{ github.token }}
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"

  release:
    needs: packages
    permissions:
      contents: write
    runs-on: ubuntu-latest
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - working-directory: dist
        run: sha256sum fencegate* > SHA256SUMS
      - env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --draft --generate-notes
