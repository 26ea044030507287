#!/usr/bin/env bash
# Builds, tests and runs Coracle. `./x help` lists the commands.
#
# Build output is cached per user in $CORACLE_CACHE (default ~/.cache/coracle), so that a second
# clone reuses it; clones take turns. Each command selects one of the profiles in Cargo.toml.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
cache="${CORACLE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/coracle}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$cache/target}"

say() { printf '\033[1m%s\033[0m\n' "x: $*" >&2; }
die() { printf 'x: %s\n' "$*" >&2; exit 1; }

# This comes first, because the bash of macOS is too old for the rest of this file.
case "$(uname -s):${1:-help}" in
  Linux:* | *:help | *:--help | *:-h) ;;
  *) die "Coracle builds and runs only on Linux, and this is $(uname -s).
Install a virtual machine with Debian 12 (on macOS: brew install lima, or Docker Desktop and the
image debian:12). In it, install git and rustup (https://rustup.rs), clone again, and run ./x $1.
To write only a client on this machine, see docs/install.md, \"Clients\"." ;;
esac

# --- setup -------------------------------------------------------------------------------------

# libclang: bindgen reads RocksDB's header. g++, make: RocksDB, lz4. python3-venv: the Python
# example runs as a test. debian-archive-keyring: client/go/check verifies Go, also on Ubuntu.
# openssl: an independent TLS client. deploy/tool needs the others.
packages=(libclang-dev g++ make python3-venv debian-archive-keyring openssl ca-certificates curl zstd)

# Needed only by the console's tests and pictures.
browser_tools=(chromium fonts-inter pngquant)

# Tells whether a system without apt has what a Debian package provides.
is_provided() {
  case "$1" in
    libclang-dev)
      [[ -n ${LIBCLANG_PATH:-} ]] || compgen -G '/usr/lib*/libclang.so*' >/dev/null ||
        compgen -G '/usr/lib*/llvm*/lib*/libclang.so*' >/dev/null
      ;;
    g++) command -v "${CXX:-g++}" >/dev/null ;;
    python3-venv) python3 -c 'import ensurepip, venv' 2>/dev/null ;;
    # These have no program to look for.
    ca-certificates | debian-archive-keyring | fonts-*) ;;
    *) command -v "$1" >/dev/null ;;
  esac
}

# Without apt, names what is missing and leaves the installation to the user.
require_packages() {
  local missing=() package
  for package in "$@"; do
    is_provided "$package" || missing+=("$package")
  done
  ((${#missing[@]})) || return 0
  die "this system has no apt. Install what these Debian packages provide, and run again: ${missing[*]}
Where the names differ:
  Debian         Fedora, RHEL   Arch
  libclang-dev   clang-devel    clang     (or set LIBCLANG_PATH to the folder of libclang.so)
  g++            gcc-c++        gcc
  python3-venv   python3        python
Only Debian 12 is tested."
}

install_packages() {
  local missing=() package
  if ! command -v apt-get >/dev/null || ! command -v dpkg-query >/dev/null; then
    require_packages "$@"
    return
  fi
  for package in "$@"; do
    dpkg-query -W -f='${Status}' "$package" 2>/dev/null | grep -q '^install ok' || missing+=("$package")
  done
  ((${#missing[@]})) || return 0
  say "installing Debian packages: ${missing[*]}"
  local sudo=()
  if ((EUID != 0)); then
    command -v sudo >/dev/null || die "not root and no sudo: install ${missing[*]} and run again"
    sudo=(sudo)
  fi
  "${sudo[@]}" apt-get update -q >/dev/null
  "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=120 install -q -y --no-install-recommends "${missing[@]}" >/dev/null
}

# Debian's Node.js is too old, so this leaves the installation to the user.
require_node() {
  local found
  found=$(node --version 2>/dev/null) || found=none
  [[ $found =~ ^v([0-9]+) ]] && ((BASH_REMATCH[1] >= 26)) && command -v npm >/dev/null && return
  die "this command needs Node.js 26 or later with npm (node on the PATH: $found).
Install both from https://nodejs.org/en/download, and run again."
}

# Runs a cargo command on this checkout, under the path that all checkouts share.
cargo() { command cargo "$1" --manifest-path "$CARGO_TARGET_DIR/root/Cargo.toml" "${@:2}"; }

# Also keeps other checkouts away from the builds, until this script or what it executes has ended.
fetch() {
  type -P cargo >/dev/null || die "cargo is missing: install Rust with rustup (https://rustup.rs), then run again"
  install_packages "${packages[@]}"
  python3 -B .cargo/share_builds.py . "$CARGO_TARGET_DIR" $$
  cargo fetch --locked --quiet
}

# --- builds ------------------------------------------------------------------------------------

# use_profile PROFILE: prepares its RocksDB, and sets `profile` and `out`, the folder of its programs.
# `dev` downloads a RocksDB that is a little older than the one we ship. The others build that one.
use_profile() {
  local library dir
  profile=$1 out=$CARGO_TARGET_DIR/${1/#dev/debug}
  [[ $profile =~ ^(dev|sim|experiment|release)$ ]] ||
    die "CORACLE_PROFILE is \"$profile\": set it to dev, sim, experiment or release"
  fetch
  unset RUSTC_WORKSPACE_WRAPPER
  [[ $profile != dev ]] || export RUSTC_WORKSPACE_WRAPPER=$CARGO_TARGET_DIR/root/.cargo/unoptimized-tests
  if [[ $profile == dev && $(uname -m) == x86_64 ]] && library=$(deploy/tool librocksdb.so); then
    dir=$(dirname "$library")
    unset ROCKSDB_STATIC
  else
    dir=$(storage/build-rocksdb "$cache")
    export ROCKSDB_STATIC=1
  fi
  export ROCKSDB_LIB_DIR=$dir ROCKSDB_INCLUDE_DIR=$dir/source/include CORACLE_ROCKSDB_SOURCE=$dir/source
  # The server that the tests of the Python, Node.js and Go packages start.
  export CORACLE_PROGRAM=${chosen_program:-$out/coracle}
}
chosen_program=${CORACLE_PROGRAM:-}

# Gives plain `cargo` the RocksDB that `use_profile` has chosen.
configure_cargo() {
  local name
  {
    printf '# Written by ./x setup.\n[env]\n'
    for name in ROCKSDB_LIB_DIR ROCKSDB_INCLUDE_DIR CORACLE_ROCKSDB_SOURCE; do
      printf '%s = "%s"\n' "$name" "${!name}"
    done
    # Only GNU ld needs this. On x86-64, it would keep `use_profile` from linking the download.
    [[ $(uname -m) == x86_64 ]] || printf 'ROCKSDB_STATIC = "1"\n'
  } >.cargo/rocksdb.toml
}

# Builds targets of the workspace. Every command selects the package coracle-features, so that all
# of them share the same builds of the dependencies.
build() { cargo build --locked --profile "$profile" --workspace "$@"; }

# Builds `coracle` and `coracle-bench` with the features of a release; with --lib, also the clients'
# native modules. Selecting fewer packages could change the features of a dependency.
build_for_speed() {
  cargo build --locked --profile "$profile" --package=coracle-{cli,benches,python,node} \
    --features coracle-cli/jemalloc,coracle-cli/otlp --bins "$@"
}

# Prepares the Python and Node.js packages in the checkout; with a profile's directory, also their
# native modules.
develop() {
  client/develop "$cache" "$@"
}

# Like `develop`, with native modules that are built on their own, as in the packages. In a build of
# the workspace they get tokio's signal handling, whose descriptors a daemon would close.
develop_as_packaged() {
  cargo build --locked --quiet --profile "$profile" --package=coracle-{python,node} \
    --target-dir "$CARGO_TARGET_DIR/modules"
  develop "$CARGO_TARGET_DIR/modules/${out##*/}"
}

# Installs the libraries of the example application once, and sets `poll_python`, which has them.
install_poll() {
  local venv
  venv=$cache/poll/$(cat docs/poll/requirements.txt <(python3 -VV) | sha256sum | cut -c1-16)
  poll_python=$venv/bin/python
  [[ ! -f $venv/complete ]] || return 0
  say "installing the live poll's libraries into $venv"
  python3 -m venv --clear "$venv" &&
    "$venv/bin/pip" install --quiet --disable-pip-version-check -r docs/poll/requirements.txt &&
    touch "$venv/complete"
}

# Also gives it the Python package, without the Node.js and the test tools that `develop` needs.
prepare_poll() {
  install_poll && ln -sfn "$out/libcoracle_python.so" client/python/coracle_kv/_native.abi3.so
}

# Prints the addresses of the running demo.
demo_endpoints() {
  local context
  context=$("$out/coracle" --context demo context show --output json 2>/dev/null) ||
    die "no demo is running: start ./x demo in another terminal, and wait until every shard has a leader"
  python3 -c 'import json, sys; print(*json.load(sys.stdin)["endpoints"], sep=",")' <<<"$context"
}

previous_commit() { sed -n 's/^PREVIOUS_COMMIT = "\(.*\)"/\1/p' deploy/package/release.py; }

# Builds the previous release once, without optimization, and prints the path of its program.
build_previous() {
  local commit dir rocksdb
  commit=$(previous_commit)
  dir=$cache/releases/$commit
  if [[ ! -x $dir/coracle ]]; then
    git cat-file -e "$commit^{commit}" || die "the previous release is commit $commit: git fetch --unshallow"
    say "building the previous release once, into $dir"
    rocksdb=$(storage/build-rocksdb "$cache") || exit 1
    mkdir -p "$dir/source"
    git archive "$commit" | tar -xC "$dir/source" || exit 1
    (cd "$dir/source" && env CARGO_TARGET_DIR=target CARGO_INCREMENTAL=0 \
      ROCKSDB_LIB_DIR="$rocksdb" ROCKSDB_INCLUDE_DIR="$rocksdb/include" ROCKSDB_STATIC=1 \
      cargo build --locked --quiet -p coracle-cli --config profile.dev.debug=false \
      --config profile.dev.opt-level=0 --config 'profile.dev.package."*".opt-level=0') || exit 1
    mv "$dir/source/target/debug/coracle" "$dir/coracle" && rm -rf "$dir/source"
  fi
  printf '%s\n' "$dir/coracle"
}

# --- tests -------------------------------------------------------------------------------------

# The first tier, as a filter of nextest: the integration tests, but only the main ones on simulated
# and real clusters.
first_tier='kind(test)
  & (not package(coracle-jepsen) | test(/^simulation::(many_seeds_pass|transactions_)/))
  & (not test(/^e2e::/) | test(/^e2e::(contract|lock|demo|kill_all)::|_leader_fails_over$/))'

# The second tier is every other test, except the long simulations.
second_tier="not ($first_tier) & not (package(coracle-jepsen) & test(::long::))"

# The tests that use real time, and so mostly wait.
waiting='package(coracle-cli) | package(coracle-server) | package(coracle-benches)'

# Only one suite of the first two tiers has time for the harness's epilogue.
prepare_tests() {
  use_profile dev
  export CORACLE_EPILOGUE=${CORACLE_EPILOGUE:-0}
}

# Makes the script end with a table of its suites, and with exit code 1 if one has failed.
report_suites() {
  results=$(mktemp -d)
  touch "$results/table"
  trap print_suites EXIT
}

print_suites() {
  local code=0
  # Only an interrupted `beside` leaves its output behind.
  cat "$results"/*.log 2>/dev/null || true
  printf '\n%-24s %7s %9s\n' suite seconds processor
  cat "$results/table"
  printf '%-24s %7d %9d\n' "in all" "$SECONDS" \
    "$(awk '{ sum += $(NF - 1) } END { print sum + 0 }' "$results/table")"
  if grep -q FAILED "$results/table"; then code=1; fi
  rm -r "$results"
  ((code == 0)) || exit 1
}

# suite NAME COMMAND…: runs the command for that table, and goes on after a failure. Its processor
# time omits the processes for which nobody has waited. `set -e` does not apply within a function.
suite() {
  local start=$SECONDS verdict=passed times=$results/times.$BASHPID
  : >"$times"
  (
    trap 'times >"$times"' EXIT
    "${@:2}"
  ) || verdict=FAILED
  printf '%-24s %7d %9d  %s\n' "$1" $((SECONDS - start)) \
    "$(awk -F '[ms ]+' '{ sum += 60 * ($1 + $3) + $2 + $4 } END { print int(sum + 0.5) }' "$times")" \
    "$verdict" >>"$results/table"
}

# Builds the targets that the suites need. None can run if that fails.
build_suites() {
  suite build build "$@"
  ! grep -q '^build .*FAILED' "$results/table"
}

# Prints the package in a folder, such as server/planner or just planner. Fails if there is none.
package_in() {
  local manifest
  for manifest in "$1/Cargo.toml" */"$1/Cargo.toml"; do
    if [[ -f $manifest ]]; then sed -n '/^name = /{s/.*"\(.*\)"/\1/p;q}' "$manifest" | grep . && return; fi
  done
  return 1
}

# test_crate FOLDER ARGUMENT…: runs `cargo test` on the crate in a folder.
test_crate() {
  cargo test --locked --profile "$profile" --no-fail-fast -p "$(package_in "$1")" -p coracle-features "${@:2}"
}

# test_matching FILTER ARGUMENT…: runs the tests in `targets` that match a filter of nextest.
test_matching() {
  "$nextest" nextest run --manifest-path "$CARGO_TARGET_DIR/root/Cargo.toml" --locked --cargo-quiet \
    --workspace "${targets[@]}" --filterset "$@"
}

# The tests of `tier` run in two lanes. Those that mostly wait leave the processor to the others.
test_computing() { suite "crates and simulations" test_matching "($tier) & not ($waiting)"; }

# Their number does not follow the cores: they share the ports of `port_range` in cli/tests.
test_waiting() { suite "real time" test_matching "($tier) & ($waiting)" --test-threads 3; }

second_computing() {
  test_computing
  suite "examples in docs" cargo test --locked --quiet --no-fail-fast --workspace --doc
}

second_waiting() {
  test_waiting
  test_programs
}

# The second tier's lanes with the lints. Clippy gets only the processor time that is left. It comes
# last, because it would keep every other call of cargo waiting.
linting_computing() {
  second_computing
  suite "lints of Rust" nice -n 14 ./x verify rust
}

# The lints of scripts end before `test_programs` starts, because both install the same tools.
linting_waiting() {
  beside lint_scripts test_waiting
  test_programs
}

lint_scripts() { suite "lints of scripts" ./x verify scripts; }

# beside COMPUTING WAITING: runs two functions at once. The first has a lower priority, because real
# clusters have deadlines, and its output comes last.
beside() {
  local computing ended log=$results/$1.log
  # A job started with & would ignore Ctrl-C.
  exec {computing}< <(
    # This fails if the priority is lower already.
    renice -n 5 -p "$BASHPID" &>/dev/null || true
    "$1" &>"$log" && echo ended
  )
  "$2"
  say "waiting for the other suites, which write to $log"
  read -r ended <&"$computing" || true
  cat "$log" && rm "$log"
  [[ $ended ]] || die "$1 was interrupted"
}

# Runs the suites that start the built programs. Those with the shortest deadlines come last, when
# the simulations have ended.
test_programs() {
  suite "recovery and epilogue" env CORACLE_EPILOGUE=1 "$out/coracle-jepsen" recover --nodes 3
  suite console check_console test
  test_clients
}

# Runs the tests of the Python, Node.js and Go packages, and of the example application.
test_clients() {
  suite "clients' setup" develop "$out"
  suite "client/go's driver" client/go/check driver
  suite "clients under faults" "$out/coracle-jepsen" clients --quick
  suite "live poll" check_poll
  suite "live poll's page" check_poll_page
  suite client/go client/go/check test
  suite client/python env -C client/python .venv/bin/python -B -m pytest -q -p no:cacheprovider
  suite client/node env -C client/node npm test --silent
}

# Loads the example application while leaders are killed, and checks its sums.
# Options after `--` go to the harness, in place of `--faults kill`.
check_poll() {
  local own=()
  while (($#)) && [[ $1 != -- ]]; do own+=("$1") && shift; done
  (($#)) || set -- -- --faults kill
  prepare_poll && PYTHONPATH=$PWD/client/python \
    "$out/coracle-jepsen" test "${@:2}" -- "$poll_python" -B docs/poll/check.py "${own[@]}"
}

# Uses the example application in the browser of the console's tests.
check_poll_page() {
  prepare_poll &&
    PYTHONPATH=$PWD/client/python POLL_PYTHON=$poll_python check_console test browser/poll.js
}

# Runs the Rust tests that the first two tiers shorten or skip, and those of RocksDB.
test_long() {
  export CORACLE_SIM_SEEDS=${CORACLE_SIM_SEEDS:-50} CORACLE_LOG_HISTORIES=${CORACLE_LOG_HISTORIES:-500}
  export CORACLE_KILL_ROUNDS=${CORACLE_KILL_ROUNDS:-20} CORACLE_EPILOGUE=${CORACLE_EPILOGUE:-1}
  suite storage test_crate storage
  suite jepsen test_crate jepsen --test it
  suite kill_all test_crate cli --test it -- e2e::kill_all::
}

# Runs `test_long` unless parts are named, and then the harness's `soak` with what its parts need.
# A part whose need cannot be met says so in the harness's table.
soak() {
  local harness=$out/coracle-jepsen parts path needs=()
  [[ " $* " =~ \ (--list|--help|-h)\  ]] && exec "$harness" soak "$@"
  parts=$("$harness" soak --list "$@")
  if [[ $parts == *OLD* && "$*" != *--old* ]] && path=$(build_previous); then needs+=(--old "$path"); fi
  if [[ $parts == *WEED* && "$*" != *--weed* ]] && path=$(deploy/tool weed); then needs+=(--weed "$path"); fi
  if [[ $parts != "$("$harness" soak --list)" ]] || (report_suites && test_long); then
    exec "$harness" soak "${needs[@]}" "$@"
  fi
  "$harness" soak "${needs[@]}" "$@" || true
  die "a suite of the first table has failed. Again: ./x test long"
}

# Runs one of the checks of the console's page.
check_console() {
  [[ $1 != test ]] || install_packages "${browser_tools[@]}"
  CORACLE_CACHE=$cache cli/console/check "$@"
}

# Lints the Python, JavaScript, Go and shell files, and checks the types of their sources.
verify_scripts() {
  local pins=(ruff==0.17.8 mypy==2.5.0 cryptography==51.0.1) venv
  venv="$cache/linters/${pins[0]}-${pins[1]}-${pins[2]}"
  install_packages shellcheck
  if [[ ! -f $venv/complete ]]; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check "${pins[@]}"
    touch "$venv/complete"
  fi
  "$venv/bin/ruff" check --no-cache --quiet .
  "$venv/bin/ruff" format --no-cache --check --quiet .
  (cd deploy/package && "$venv/bin/mypy" --strict --no-error-summary --cache-dir "$venv/cache" .)
  "$venv/bin/mypy" --strict --no-error-summary --cache-dir "$venv/cache" .cargo/share_builds.py \
    storage/tests/decrypt_golden.py
  # Checks storage/FORMAT.md against the encrypted golden files.
  "$venv/bin/python" -B storage/tests/decrypt_golden.py
  develop
  (cd client/python && .venv/bin/mypy --no-error-summary --cache-dir .venv/cache && .venv/bin/pyright)
  (cd client/frameworks && "$venv/bin/mypy" --strict --no-error-summary --cache-dir "$venv/cache" ./*.py)
  (cd client/node && npm run --silent lint)
  client/node/node_modules/.bin/eslint -c client/node/eslint.config.js client/frameworks benches/clients docs/poll
  client/node/node_modules/.bin/tsc --strict --allowJs --checkJs --noEmit --target es2022 docs/poll/page/poll.mjs
  install_poll
  MYPYPATH=client/python "$venv/bin/mypy" --strict --no-error-summary --cache-dir "$venv/cache" \
    --python-executable "$poll_python" --follow-imports silent docs/poll
  client/go/check lint
  shellcheck x .ci/run client/develop client/go/check cli/console/check \
    deploy/tool deploy/package/kubernetes.sh storage/build-rocksdb .cargo/unoptimized-tests
  check_console lint
}

# Checks the Rust files, and the licences and bans of their dependencies.
verify_rust() {
  cargo fmt --all --check
  deny --frozen licenses bans sources
  cargo clippy --locked --workspace --all-targets -- -D warnings
  RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --quiet
}

# deny FLAG CHECK…: runs checks of cargo-deny. With --frozen they need no network.
deny() {
  local program
  program=$(deploy/tool cargo-deny) && "$program" --workspace "$1" check --config .config/deny.toml "${@:2}"
}

# Compares the Rust client's API with that of the previous release. Before 1.0.0, the versions alone
# would allow any change. conda-forge lacks this tool, so the first call compiles it.
compare_client() {
  local version=0.51.0 root
  root=$cache/tools/cargo-semver-checks-$version
  CARGO_TARGET_DIR=$root/target command cargo install --locked --root "$root" "cargo-semver-checks@$version" &&
    "$root/bin/cargo-semver-checks" semver-checks --package coracle-client --release-type minor \
      --baseline-rev "$(previous_commit)"
}

# --- commands ----------------------------------------------------------------------------------

command="${1:-help}"
[[ $# -gt 0 ]] && shift
# The commands that use Node.js look for it before they build.
case "$command ${1:-}" in
  'test more' | 'test console' | 'test clients' | 'verify ' | 'verify scripts' | 'bench clients' | \
    'jepsen clients' | 'jepsen standby' | 'jepsen traces' | 'jepsen transactions' | \
    'clients '* | 'fix '* | 'soak '*) require_node ;;
esac
case "$command" in
  setup)
    use_profile dev
    configure_cargo
    say "ready: cargo build, cargo test and rust-analyzer use the RocksDB in $ROCKSDB_LIB_DIR"
    ;;
  demo)
    use_profile dev
    build --bin coracle
    # Without a terminal the tour runs unattended and ends with a verdict and an exit code.
    if [[ ! -t 0 || ! -t 1 ]] && [[ $# -eq 0 ]]; then set -- --script tour; fi
    # This build serves some hundred calls a second on two cores. The tour chooses its own load.
    [[ "$*" =~ --load|--script ]] || set -- "$@" --load 100
    say "this build keeps its assertions and is only partly optimized; docs/performance.md has the real rates"
    exec "$out/coracle" demo "$@"
    ;;
  poll)
    if [[ ${1:-} == check ]]; then
      use_profile "${CORACLE_PROFILE:-dev}"
      build --lib --bins
      check_poll "${@:2}"
      exit
    fi
    use_profile dev
    endpoints=$(demo_endpoints)
    cargo build --locked --package=coracle-{python,features}
    prepare_poll
    exec env -u CORACLE_CREDENTIALS CORACLE_ENDPOINTS="$endpoints" PYTHONPATH="$PWD/client/python" \
      "$poll_python" -B -m uvicorn --app-dir docs/poll web:app "$@"
    ;;
  test)
    if [[ $* == long ]]; then use_profile sim; else prepare_tests; fi
    case "$*" in
      '')
        nextest=$(deploy/tool cargo-nextest) targets=(--test it) tier=$first_tier
        report_suites
        build_suites "${targets[@]}"
        beside test_computing test_waiting
        say "./x test more runs the other tests of CI"
        ;;
      more | 'more --verify')
        nextest=$(deploy/tool cargo-nextest) targets=(--tests) tier=$second_tier
        report_suites
        build_suites --lib --bins --tests --examples
        if [[ $* == more ]]; then
          beside second_computing second_waiting
        else
          beside linting_computing linting_waiting
        fi
        ;;
      long)
        report_suites
        test_long
        ;;
      console)
        test_crate cli/console
        build --bin coracle
        check_console test
        ;;
      clients)
        report_suites
        build_suites --lib --bins
        test_clients
        ;;
      *)
        if package_in "$1" >/dev/null; then test_crate "$@"; else cargo test --locked --workspace "$@"; fi
        ;;
    esac
    ;;
  clients)
    use_profile dev
    build --quiet --bins
    develop_as_packaged
    env -C client/python CORACLE_MODULE_AS_PACKAGED=1 \
      .venv/bin/python -B -m pytest -q -p no:cacheprovider -k may_close_all_descriptors
    CORACLE_CACHE=$cache exec python3 -B client/frameworks "$@"
    ;;
  verify)
    [[ $* =~ ^(scripts|rust)?$ ]] || die "usage: ./x verify [scripts|rust]"
    use_profile dev
    [[ $* == rust ]] || verify_scripts
    [[ $* == scripts ]] || verify_rust
    ;;
  audit)
    fetch
    report_suites
    suite "advisories of Rust" deny --locked advisories
    suite "advisories of Go" client/go/check advisories
    suite "API of the Rust client" compare_client
    ;;
  fix)
    use_profile dev
    CORACLE_REGENERATE=1 cargo test --locked --quiet -p coracle-proto -p coracle-features generated
    CORACLE_REGENERATE=1 cargo test --locked --quiet --workspace --tests -- \
      config_display the_generated_page third_party help:: generated_rules
    client/go/check generate
    check_console vendor
    cargo fmt --all
    cargo clippy --locked --workspace --all-targets --fix --allow-dirty --allow-staged
    ;;
  sim)
    use_profile "${CORACLE_PROFILE:-sim}"
    build --bin coracle-jepsen
    exec "$out/coracle-jepsen" sim "$@"
    ;;
  jepsen)
    use_profile "${CORACLE_PROFILE:-sim}"
    build --bin coracle --bin coracle-jepsen
    if [[ ${1:-} =~ ^(clients|transactions)$ ]]; then client/go/check driver; fi
    if [[ ${1:-} =~ ^(clients|standby|traces|transactions)$ ]]; then
      build --quiet --lib
      develop "$out"
    fi
    if [[ ${1:-} =~ ^(elastic|grow|security)$ && "$*" != *--program* && "$*" != *--help* ]]; then
      say "building release servers, because this test checks latency, deadlines or memory (20 minutes the first time)"
      (use_profile release && build_for_speed)
      set -- "$@" --program "$CARGO_TARGET_DIR/release/coracle"
    fi
    if [[ ${1:-} == restore && ! "$*" =~ --bucket[\ =]folder|--weed|--help ]]; then
      weed=$(deploy/tool weed)
      set -- "$@" --weed "$weed"
    fi
    exec "$out/coracle-jepsen" "$@"
    ;;
  soak)
    use_profile "${CORACLE_PROFILE:-sim}"
    build --lib --bins
    develop "$out"
    client/go/check driver
    soak "$@"
    ;;
  package)
    fetch
    exec python3 -B deploy/package "$@"
    ;;
  bench)
    use_profile "${CORACLE_PROFILE:-release}"
    if [[ ${1:-} == clients ]]; then
      build_for_speed --lib
      develop "$out"
      client/go/check driver
    fi
    build_for_speed
    [[ ${1:-} == setup ]] && set -- peers
    exec "$out/coracle-bench" "$@"
    ;;
  *)
    cat <<'HELP'
./x demo      run five local nodes; without a terminal, run the unattended tour
./x poll      run the example application, a live poll, against the running demo
./x poll check [OPTIONS] [-- HARNESS OPTIONS]   load it under faults, and check its sums
./x test      run the integration tests, some simulation seeds, and the main end-to-end tests
./x test more           run the unit tests and the other simulations and end-to-end tests; test the clients and the page
./x test more --verify  also run `verify` meanwhile, as CI does
./x test long           run more seeds, crashes and kills, on the RocksDB that we ship
./x test CRATE [NAME]   run the tests of one crate, such as raft or planner
./x test console        test the console, also in a browser
./x setup     prepare plain `cargo` and rust-analyzer, so that they compile no RocksDB
./x clients   run Python and Node.js frameworks against a real cluster
./x verify [scripts|rust]   check formatting, lints, licences and docs (read-only)
./x audit     check advisories, and the Rust client's API against the last release; needs internet
./x fix       format, regenerate files, apply lints
./x package   build and test the .deb, .rpm, tarball, image, chart, wheel and npm package
./x sim       run simulated clusters
./x jepsen    run the fault harness
./x soak [PART…]   run `test long` and a quick form of every test of the fault harness, as root
./x bench     run the load generator
./x bench report [--quick]   compare with PostgreSQL, etcd and Valkey
./x bench versus OLD NEW     compare two builds of the server in turn

CORACLE_PROFILE chooses another build for sim, jepsen, soak, bench and `poll check`: `dev` shares
that of the tests, and `experiment` is optimized and quick to build again after an edit.
HELP
    [[ $command == help || $command == --help || $command == -h ]] || exit 2
    ;;
esac
