#!/usr/bin/env bash
# Builds, tests and runs Coracle. `./x help` lists the commands.
#
# Build output is cached per user in $CORACLE_CACHE (default ~/.cache/coracle), so that a second
# clone reuses it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
cache="${CORACLE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/coracle}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$cache/target}"
export RUSTC_WORKSPACE_WRAPPER="$CARGO_TARGET_DIR/source/.cargo/unoptimized-tests"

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
packages=(libclang-dev g++ make python3-venv debian-archive-keyring)

# Needed only by tests. openssl: an independent TLS client. deploy/tool needs the others.
test_tools=(openssl ca-certificates curl zstd)

# Needed by the npm package, unless Node.js is there already.
node_tools=(nodejs npm)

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
    nodejs) command -v node >/dev/null ;;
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

# Builds the optimized RocksDB, and points the binding at it.
build_rocksdb() {
  local built dir faults wanted
  built=$(PHASE=faults storage/build-rocksdb "$cache")
  dir=${built%$'\n'*} faults=${built#*$'\n'}
  wanted=$(printf '# Written by ./x setup.\n[env]\nROCKSDB_LIB_DIR = "%s"\nROCKSDB_STATIC = "1"\nROCKSDB_INCLUDE_DIR = "%s"\nCORACLE_FAULT_ENV_DIR = "%s"\n' "$dir" "$dir/include" "$faults")
  [[ -f .cargo/local.toml && $(<.cargo/local.toml) == "$wanted" ]] || printf '%s\n' "$wanted" >.cargo/local.toml
}

# Runs a cargo command on this checkout, under the path that all checkouts share.
cargo() { command cargo "$1" --manifest-path "$CARGO_TARGET_DIR/source/Cargo.toml" "${@:2}"; }

fetch() {
  type -P cargo >/dev/null || die "cargo is missing: install Rust with rustup (https://rustup.rs), then run again"
  install_packages "${packages[@]}"
  python3 -B .cargo/share_builds.py . "$CARGO_TARGET_DIR"
  cargo fetch --locked --quiet
}

setup() {
  fetch
  build_rocksdb
}

# Builds the program without optimization, RocksDB included. The last crates compile one after the
# other, so RocksDB compiles beside them: the binding gets an empty archive, the linker the real one.
build_demo() {
  local dir rocksdb
  dir=$(PHASE=headers storage/build-rocksdb "$cache" 0)
  mkdir -p "$dir/empty"
  [[ -f $dir/empty/librocksdb.a ]] || ar crs "$dir/empty/librocksdb.a"
  local -x ROCKSDB_LIB_DIR="$dir/empty" ROCKSDB_INCLUDE_DIR="$dir/include" ROCKSDB_STATIC=1 CORACLE_FAULT_ENV_DIR=
  local flags=(--locked --profile demo -p coracle-cli)
  # A job started with & would ignore Ctrl-C.
  exec {rocksdb}< <(nice -n 3 storage/build-rocksdb "$cache" 0)
  cargo build "${flags[@]}" --lib
  read -r dir <&"$rocksdb" || exit 1
  # GNU ld reads libraries in order, so it must know in advance that RocksDB needs lz4.
  cargo rustc "${flags[@]}" --quiet --bin coracle -- \
    -Clink-arg={"$dir/librocksdb.a",-lstdc++,-lm,-lc,-uLZ4_compress_default,-uLZ4_compress_HC}
}

# Prepares the Python and Node.js packages in the checkout; with a profile's directory, also their
# native modules.
develop() {
  command -v npm >/dev/null || install_packages "${node_tools[@]}"
  client/develop "$cache" "$@"
}

# Builds targets of the workspace. Every command selects the package coracle-features, so that all
# of them share the same builds of the dependencies.
build() { cargo build --locked --workspace "$@"; }

# Builds the optimized `coracle` and `coracle-bench`; with --lib, also the clients' native modules.
# Selecting fewer packages could change the features of a dependency, and so build everything again.
build_release() {
  cargo build --locked --release --package=coracle-{cli,benches,python,node} \
    --features coracle-cli/jemalloc,coracle-cli/otlp --bins "$@"
}

# Builds the previous release once, without optimization, and prints the path of its program.
build_previous() {
  local commit dir rocksdb
  commit=$(sed -n 's/^PREVIOUS_COMMIT = "\(.*\)"/\1/p' deploy/package/release.py)
  dir=$cache/releases/$commit
  if [[ ! -x $dir/coracle ]]; then
    git cat-file -e "$commit^{commit}" || die "the previous release is commit $commit: git fetch --unshallow"
    say "building the previous release once, into $dir"
    rocksdb=$(storage/build-rocksdb "$cache") || exit 1
    mkdir -p "$dir/source"
    git archive "$commit" | tar -xC "$dir/source" || exit 1
    (cd "$dir/source" && env -u RUSTC_WORKSPACE_WRAPPER CARGO_TARGET_DIR=target CARGO_INCREMENTAL=0 \
      ROCKSDB_LIB_DIR="$rocksdb" ROCKSDB_INCLUDE_DIR="$rocksdb/include" ROCKSDB_STATIC=1 \
      cargo build --locked --quiet -p coracle-cli --config profile.dev.debug=false \
      --config profile.dev.opt-level=0 --config 'profile.dev.package."*".opt-level=0') || exit 1
    mv "$dir/source/target/debug/coracle" "$dir/coracle" && rm -rf "$dir/source"
  fi
  printf '%s\n' "$dir/coracle"
}

# Runs `soak` with what its parts need. A part whose need cannot be met says so in the table.
soak() {
  local harness=$CARGO_TARGET_DIR/debug/coracle-jepsen parts path needs=()
  [[ " $* " =~ \ (--list|--help|-h)\  ]] && exec "$harness" soak "$@"
  parts=$("$harness" soak --list "$@")
  if [[ $parts == *OLD* && "$*" != *--old* ]] && path=$(build_previous); then needs+=(--old "$path"); fi
  if [[ $parts == *WEED* && "$*" != *--weed* ]] && path=$(deploy/tool weed); then needs+=(--weed "$path"); fi
  exec "$harness" soak "${needs[@]}" "$@"
}

# Prints the package in a folder, such as server/planner or just planner. Fails if there is none.
package_in() {
  local manifest
  for manifest in "$1/Cargo.toml" */"$1/Cargo.toml"; do
    if [[ -f $manifest ]]; then sed -n '/^name = /{s/.*"\(.*\)"/\1/p;q}' "$manifest" | grep . && return; fi
  done
  return 1
}

# Runs the Rust tests. The end-to-end tests mostly wait, so they run beside the others.
test_rust() {
  local test=(test --locked --workspace) log=$CARGO_TARGET_DIR/e2e.log e2e code failed=0
  # A job started with & would ignore Ctrl-C.
  exec {e2e}< <(cargo "${test[@]}" --tests -- e2e:: &>"$log" && echo 0 || echo 1)
  cargo "${test[@]}" --no-fail-fast -- --skip e2e:: || failed=1
  say "waiting for the end-to-end tests, which write to $log"
  read -r code <&"$e2e"
  cat "$log"
  ((!failed && !code))
}

# Runs the tests of the Python, Node.js and Go packages.
test_clients() {
  develop "$CARGO_TARGET_DIR/debug"
  (cd client/python && .venv/bin/python -B -m pytest -q -p no:cacheprovider)
  (cd client/node && npm test --silent)
  client/go/check test
  client/go/check driver
  "$CARGO_TARGET_DIR/debug/coracle-jepsen" clients --quick
}

# Runs one of the checks of the console's page.
check_console() {
  command -v npm >/dev/null || install_packages "${node_tools[@]}"
  [[ $1 != test ]] || install_packages "${browser_tools[@]}"
  CORACLE_CACHE=$cache cli/console/check "$@"
}

# Lints the Python, JavaScript, Go and shell files, and checks the types of their sources.
verify_scripts() {
  local pins=(ruff==0.17.8 mypy==2.5.0) venv
  venv="$cache/linters/${pins[0]}-${pins[1]}"
  install_packages shellcheck
  if [[ ! -f $venv/complete ]]; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check "${pins[@]}"
    touch "$venv/complete"
  fi
  "$venv/bin/ruff" check --no-cache --quiet .
  "$venv/bin/ruff" format --no-cache --check --quiet .
  (cd deploy/package && "$venv/bin/mypy" --strict --no-error-summary --cache-dir "$venv/cache" .)
  "$venv/bin/mypy" --strict --no-error-summary --cache-dir "$venv/cache" .cargo/share_builds.py benches/observe.py
  develop
  (cd client/python && .venv/bin/mypy --no-error-summary --cache-dir .venv/cache && .venv/bin/pyright)
  (cd client/frameworks && "$venv/bin/mypy" --strict --no-error-summary --cache-dir "$venv/cache" ./*.py)
  (cd client/node && npm run --silent lint)
  client/node/node_modules/.bin/eslint -c client/node/eslint.config.js client/frameworks benches/clients
  client/go/check lint
  shellcheck x .cargo/unoptimized-tests .ci/run client/develop client/go/check cli/console/check \
    deploy/tool storage/build-rocksdb
  check_console lint
}

# --- commands ----------------------------------------------------------------------------------

# The server that the tests of the Python, Node.js and Go packages start.
export CORACLE_PROGRAM="${CORACLE_PROGRAM:-$CARGO_TARGET_DIR/debug/coracle}"

command="${1:-help}"
[[ $# -gt 0 ]] && shift
case "$command" in
  setup)
    setup
    install_packages "${test_tools[@]}"
    say "ready: cargo build, ./x demo, ./x test"
    ;;
  demo)
    fetch
    build_demo
    # Without a terminal the tour runs unattended and ends with a verdict and an exit code.
    if [[ ! -t 0 || ! -t 1 ]] && [[ $# -eq 0 ]]; then set -- --script tour; fi
    # This build serves about 600 operations a second on two cores. The tour saturates it.
    [[ "$*" == *--load* ]] || set -- "$@" --load 100
    say "the demo's build is not optimized; docs/performance.md has the real rates and latencies"
    exec "$CARGO_TARGET_DIR/demo/coracle" demo "$@"
    ;;
  test)
    setup
    install_packages "${test_tools[@]}"
    case "$*" in
      '')
        build --lib --bins --tests --examples
        test_rust
        test_clients
        check_console test
        ;;
      console)
        cargo test --locked -p coracle-cli-console -p coracle-features
        build --bin coracle
        check_console test
        ;;
      clients)
        build --lib --bins
        test_clients
        ;;
      *)
        if package=$(package_in "$1"); then
          cargo test --locked -p "$package" -p coracle-features "${@:2}"
        else
          cargo test --locked --workspace "$@"
        fi
        ;;
    esac
    ;;
  clients)
    setup
    build --quiet --lib --bins
    develop "$CARGO_TARGET_DIR/debug"
    CORACLE_CACHE=$cache exec python3 -B client/frameworks "$@"
    ;;
  verify)
    setup
    cargo fmt --all --check
    verify_scripts
    cargo clippy --locked --workspace --all-targets -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --quiet
    ;;
  fix)
    setup
    CORACLE_REGENERATE=1 cargo test --locked --quiet -p coracle-proto -p coracle-features generated
    CORACLE_REGENERATE=1 cargo test --locked --quiet --workspace --tests -- \
      config_display the_generated_page third_party help:: generated_rules
    client/go/check generate
    check_console vendor
    cargo fmt --all
    cargo clippy --locked --workspace --all-targets --fix --allow-dirty --allow-staged
    ;;
  sim)
    setup
    build --bin coracle-jepsen
    exec "$CARGO_TARGET_DIR/debug/coracle-jepsen" sim "$@"
    ;;
  jepsen)
    setup
    build --bin coracle --bin coracle-jepsen
    if [[ ${1:-} =~ ^(clients|transactions)$ ]]; then client/go/check driver; fi
    if [[ ${1:-} =~ ^(clients|standby|traces|transactions)$ ]]; then
      build --quiet --lib
      develop "$CARGO_TARGET_DIR/debug"
    fi
    if [[ ${1:-} =~ ^(elastic|security)$ && "$*" != *--program* && "$*" != *--help* ]]; then
      say "building release servers, because this test checks latency or deadlines (20 minutes the first time)"
      build_release
      set -- "$@" --program "$CARGO_TARGET_DIR/release/coracle"
    fi
    if [[ ${1:-} == restore && ! "$*" =~ --bucket[\ =]folder|--weed|--help ]]; then
      install_packages "${test_tools[@]}"
      weed=$(deploy/tool weed)
      set -- "$@" --weed "$weed"
    fi
    exec "$CARGO_TARGET_DIR/debug/coracle-jepsen" "$@"
    ;;
  soak)
    setup
    install_packages "${test_tools[@]}"
    build --lib --bins
    develop "$CARGO_TARGET_DIR/debug"
    client/go/check driver
    soak "$@"
    ;;
  package)
    fetch
    install_packages "${test_tools[@]}"
    # It builds copies of the sources, which must not depend on a script in this checkout.
    unset RUSTC_WORKSPACE_WRAPPER
    exec python3 -B deploy/package "$@"
    ;;
  bench)
    setup
    case "${1:-}" in
      # The benchmark gets etcd and Valkey from deploy/tool. valgrind counts instructions.
      setup | report | compare | watch | transactions | observe) install_packages "${test_tools[@]}" valgrind ;;
      clients)
        install_packages "${test_tools[@]}"
        build_release --lib
        develop "$CARGO_TARGET_DIR/release"
        client/go/check driver
        ;;
    esac
    # Only a release build gives meaningful figures.
    build_release
    [[ ${1:-} == setup ]] && set -- peers
    if [[ ${1:-} == observe ]]; then
      exec python3 -B benches/observe.py --programs "$CARGO_TARGET_DIR/release" "${@:2}"
    fi
    exec "$CARGO_TARGET_DIR/release/coracle-bench" "$@"
    ;;
  *)
    cat <<'HELP'
./x setup     install build dependencies, build RocksDB once per user
./x demo      run five local nodes; without a terminal, run the unattended tour
./x test      run all tests
./x test CRATE [NAME]   run the tests of one crate, such as raft or planner
./x test console        test the console, also in a browser
./x clients   run Python and Node.js frameworks against a real cluster
./x verify    check formatting, lints and docs (read-only)
./x fix       format, regenerate files, apply lints
./x package   build and test the .deb, .rpm, tarball, image, chart, wheel and npm package
./x sim       run simulated clusters
./x jepsen    run the fault harness
./x soak [PART…]   run a quick form of every test of the fault harness, as root
./x bench     run the load generator
./x bench report [--quick]   compare with etcd, Valkey and RocksDB; write the performance pages
./x bench large   measure a large shard, and data ten times the memory budget, as root
HELP
    [[ $command == help || $command == --help || $command == -h ]] || exit 2
    ;;
esac
