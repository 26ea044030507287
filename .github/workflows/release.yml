# Runs `./x package` on both architectures, makes the clients' packages for musl and macOS too, and
# merges them all. For a tag, it drafts a release with the files. Start it by hand before you tag.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
env:
  TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
  # The checkout belongs to the runner's user, and the containers run as root.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"
jobs:
  package:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    container:
      image: rust:bookworm
      # The checks create namespaces and mounts, which cannot lie on the container's own overlay.
      options: --privileged --init
      volumes: [/tmp]
    # It builds this release, the one before and the load generator, without a cache.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          # The checks upgrade from the commit of the release before.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: ./x package build pack check source --container --tag="$TAG"
      - uses: actions/upload-artifact@v6
        with:
          name: glibc-${{ matrix.runner }}
          path: dist
          if-no-files-found: error
  # The part `alpine` starts a container of its own. Only a node runs on the runner's system.
  musl:
    needs: package
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: glibc-${{ matrix.runner }}
          path: ${{ runner.temp }}/glibc
      - run: python3 -B deploy/package alpine --from "$RUNNER_TEMP/glibc"
      - uses: actions/upload-artifact@v6
        with:
          name: musl-${{ matrix.runner }}
          path: dist
          if-no-files-found: error
  # Neither ./x nor the server runs on macOS, so the check uses the cluster in memory.
  macos:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: python3 -B deploy/package --only wheel,npm
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: dist
          if-no-files-found: error
  merge:
    needs: [package, musl, macos]
    runs-on: ubuntu-24.04
    container:
      image: rust:bookworm
      options: --init
    timeout-minutes: 45
    env:
      REPOSITORY: ${{ github.server_url }}/${{ github.repository }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: "{glibc,musl,macos}-*"
          path: parts
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: ./x package merge proxy --tag="$TAG" --repository="$REPOSITORY" --from parts/*
      - uses: actions/upload-artifact@v6
        with:
          name: release
          path: dist
          if-no-files-found: error
  draft:
    if: github.ref_type == 'tag'
    needs: merge
    runs-on: ubuntu-24.04
    container: rust:bookworm
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: release
          path: dist
      - run: ./x package draft --tag="$TAG"
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
