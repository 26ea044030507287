# Runs `./x soak` and `./x audit` every night, and keeps the logs if a part of the former fails.
name: soak
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
env:
  # The checkout belongs to the runner's user, and the container runs as root.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"
jobs:
  soak:
    runs-on: ubuntu-24.04
    container:
      image: rust:bookworm
      # The tests create namespaces and mounts, which cannot lie on the container's own overlay.
      options: --privileged --init --shm-size=2g
      volumes: [/tmp]
    # It builds this release and the one before first.
    timeout-minutes: 210
    steps:
      - uses: actions/checkout@v5
        with:
          # The part `upgrade` builds the commit of the release before.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: ./x soak --dir /tmp/soak
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: logs
          path: /tmp/soak/**/*.log
  audit:
    runs-on: ubuntu-24.04
    container:
      image: rust:bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          # The Rust client is compared with the commit of the release before.
          fetch-depth: 0
          persist-credentials: false
      - run: ./x audit
