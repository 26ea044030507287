# Runs only .ci/run, so that any machine can reproduce the result. GitHub has no runners with
# Debian 12, so the workflows use a container of it, which also has rustup.
name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true
env:
  # The checkout belongs to the runner's user, and the container runs as root.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"
jobs:
  run:
    runs-on: ubuntu-24.04
    container:
      image: rust:bookworm
      # The tests create namespaces and mounts, which cannot lie on the container's own overlay.
      options: --privileged --init --shm-size=2g
      volumes: [/tmp]
    timeout-minutes: 95
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # Caches the downloaded tools and crate sources. Restoring the target directory would take
      # as long as building it.
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cache/coracle/tools
            /usr/local/cargo/registry/index
            /usr/local/cargo/registry/cache
          key: bookworm-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'rust-toolchain.toml', 'deploy/tool') }}
          restore-keys: bookworm-${{ runner.arch }}-
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: .ci/run
