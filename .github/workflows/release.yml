# Runs `./x package` on both architectures, and makes the clients' packages for musl and macOS too.
# For a tag, it drafts a release with the files.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  package:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # It builds this release, the one before and the load generator, without a cache.
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          # The checks upgrade from the commit of the release before.
          fetch-depth: 0
          persist-credentials: false
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # Without BOLT, the build would only warn, and release a slower program.
      - name: Install BOLT
        if: runner.arch == 'X64'
        run: sudo apt-get update && sudo apt-get install -y bolt-19 libbolt-19-dev
      # The checks create namespaces, which needs root.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" ./x package build pack check source
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: dist
          if-no-files-found: error
  musl:
    needs: package
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: ${{ runner.temp }}
      # The server needs glibc, so it runs outside the container.
      - name: Start a node
        working-directory: ${{ runner.temp }}
        run: |
          tar -xzf coracle-*-linux-*.tar.gz --strip-components=1
          bin/coracle server --data-dir data --join 127.0.0.1:7500 >node.log 2>&1 &
          curl --fail --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:7600/livez
          bin/coracle init --nodes 1
      # rustup in the image installs the version of rust-toolchain.toml.
      - name: Build, pack and check on Alpine
        run: |
          docker run --rm --network host -v "$PWD:/checkout" -w /checkout rust:alpine sh -ec '
            apk add build-base git nodejs npm python3
            python3 -B deploy/package --only wheel,npm --endpoint 127.0.0.1:7400'
      - uses: actions/upload-artifact@v4
        with:
          name: musl-${{ matrix.runner }}
          path: dist
          if-no-files-found: error
  # The server does not run on macOS, so the check uses the cluster in memory.
  macos:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: python3 -B deploy/package --only wheel,npm
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: dist
          if-no-files-found: error
  merge:
    needs: [package, musl, macos]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: "{ubuntu,musl,macos}-*"
          path: parts
      # The platforms' npm packages have one name, and differ only in their module.
      - name: Merge the platforms
        run: |
          mkdir dist npm
          for part in parts/*; do
            (cd "$part" && sha256sum --check SHA256SUMS)
            tar -xzf "$part"/coracle-kv-*.tgz -C npm
            rm "$part"/coracle-kv-*.tgz
            cp "$part"/coracle* dist/
          done
          test "$(find npm -name '*.node' | wc -l)" = 6
          npm pack --ignore-scripts --pack-destination dist ./npm/package
          version=$(sed -n '/^version = /{s/.*"\(.*\)"/\1/p;q}' Cargo.toml)
          git archive --prefix=coracle-go/ --add-file=LICENSE-APACHE --add-file=LICENSE-MIT \
            -o "dist/coracle-$version-go.tar.gz" HEAD:client/go
          cd dist && sha256sum coracle* >SHA256SUMS
      - name: Check the merged npm package
        run: |
          tar -xzf dist/coracle-*-linux-x86_64.tar.gz -C "$RUNNER_TEMP" --strip-components=1
          python3 -B deploy/package check --only npm --program "$RUNNER_TEMP/bin/coracle"
      # CI builds against Debian's sources, so only this step uses the module's own requirements.
      - name: Check the Go module
        run: |
          tar -xzf dist/coracle-*-go.tar.gz -C "$RUNNER_TEMP"
          cd "$RUNNER_TEMP/coracle-go"
          go mod tidy
          CORACLE_PROGRAM="$RUNNER_TEMP/bin/coracle" go test ./...
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: dist
          if-no-files-found: error
  draft:
    if: github.ref_type == 'tag'
    needs: merge
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$GITHUB_REF_NAME" dist/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
