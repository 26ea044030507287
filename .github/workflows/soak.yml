# Runs `./x soak` every night, and keeps the logs if a part fails.
name: soak
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  soak:
    runs-on: ubuntu-24.04
    # It builds this release and the one before first.
    timeout-minutes: 210
    steps:
      - uses: actions/checkout@v4
        with:
          # The part `upgrade` builds the commit of the release before.
          fetch-depth: 0
          persist-credentials: false
      # The scenarios create namespaces, which needs root.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" ./x soak --dir "$RUNNER_TEMP/soak"
      - if: failure()
        run: sudo chown -R "$USER" "$RUNNER_TEMP/soak"
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: ${{ runner.temp }}/soak/**/*.log
