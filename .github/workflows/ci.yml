# Runs only .ci/run, so that any machine can reproduce the result.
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
jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 95
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # Caches the downloaded tools and crate sources. Restoring the target directory would take
      # as long as building it.
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/coracle/tools
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
          key: ${{ runner.os }}-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'rust-toolchain.toml', 'deploy/tool') }}
          restore-keys: ${{ runner.os }}-${{ runner.arch }}-
      - run: .ci/run
