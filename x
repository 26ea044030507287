#!/usr/bin/env bash
# Builds, tests and runs Coracle. `./x help` lists the commands.
#
# Build output is cached per user in $CORACLE_CACHE (default ~/.cache/coracle), so that a second
# clone reuses it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
cache="${CORACLE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/coracle}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$cache/target}"

say() { printf '\033[1m%s\033[0m\n' "x: $*" >&2; }
die() { printf 'x: %s\n' "$*" >&2; exit 1; }

# --- setup -------------------------------------------------------------------------------------

# libclang: bindgen reads RocksDB's header. g++, make: RocksDB, lz4. python3-venv: the Python
# example runs as a test.
packages=(libclang-dev g++ make python3-venv)

# Needed only by tests. openssl: an independent TLS client. The others fetch and unpack grpcurl and
# SeaweedFS.
test_tools=(openssl ca-certificates curl zstd)

# Needed only by `./x bench`: the systems to compare with, and valgrind to count instructions.
peers=(etcd-server redis-server valgrind)

install_packages() {
  local missing=() package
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

# Prints a crate's source directory, at the version that Cargo.lock pins.
crate_sources() {
  cargo metadata --format-version 1 --locked | python3 -c '
import json, os, sys
for package in json.load(sys.stdin)["packages"]:
    if package["name"] == sys.argv[1]:
        print(os.path.dirname(package["manifest_path"]))' "$1"
}

# Builds RocksDB as ten large translation units. Compiling file by file takes about ten times as
# long, because each file parses the same headers.
build_rocksdb() {
  local sys lz4
  sys=$(crate_sources rust-librocksdb-sys)
  lz4=$(crate_sources lz4-sys)
  [[ -n $sys && -n $lz4 ]] || die "cargo metadata does not name the RocksDB binding; is Cargo.lock complete?"
  # RTTI stays enabled, because the binding's event listener needs it.
  local flags=(-O2 -std=c++20 -fPIC -ffunction-sections -fdata-sections -fno-builtin-memcmp
    -w -include cstdint
    -DNDEBUG=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DLZ4=1 -DOS_LINUX
    -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    -DROCKSDB_PTHREAD_ADAPTIVE_MUTEX -DROCKSDB_BACKTRACE)
  case "$(uname -m)" in
    x86_64) flags+=(-msse4.2 -mpclmul) ;;
    aarch64) flags+=(-march=armv8-a+crc+crypto) ;;
  esac
  local key dir
  key=$(printf '%s\n' "${flags[@]}" "$(basename "$sys")" "$(basename "$lz4")" "$(g++ -dumpfullversion)" "$(g++ -dumpmachine)" 'units 10' | sha256sum | cut -c1-16)
  dir="$cache/rocksdb/$key"
  # `complete` is written last and holds the checksums of the archive and headers, so a partial or
  # damaged build is redone.
  if ! { [[ -f $dir/complete ]] && (cd "$dir" && sha256sum --quiet -c complete) >/dev/null 2>&1; }; then
    mkdir -p "$cache/rocksdb"
    exec 9>"$cache/rocksdb/lock"
    flock 9
    if ! { [[ -f $dir/complete ]] && (cd "$dir" && sha256sum --quiet -c complete) >/dev/null 2>&1; }; then
      local start=$SECONDS
      say "building RocksDB once for this user, into $dir (about 4 minutes on two cores)"
      rm -rf "$dir" && mkdir -p "$dir/units" "$dir/include"
      tr ' ' '\n' <"$sys/rocksdb_lib_sources.txt" | grep '\.cc$' | grep -v '^util/build_version\.cc$' >"$dir/units/sources"
      split -n r/10 -d "$dir/units/sources" "$dir/units/part"
      local part
      for part in "$dir"/units/part*; do
        sed 's|.*|#include "&"|' "$part" >"$part.cc"
      done
      cp "$sys/build_version.cc" "$dir/units/build_version.cc"
      # One job per 2.5 GiB of available memory: a unit needs up to 2.1 GB.
      local jobs memory
      memory=$(awk '/MemAvailable/ {print int($2 / 1048576 / 2.5)}' /proc/meminfo)
      jobs=$(nproc); ((memory < jobs)) && jobs=$((memory > 0 ? memory : 1))
      printf '%s\n' "$dir"/units/*.cc | xargs -P "$jobs" -I{} sh -c '
        out=$1; shift; "$@" -c "$out" -o "${out%.cc}.o" && printf "  compiled %s\n" "$(basename "$out")" >&2' \
        sh {} g++ "${flags[@]}" -I"$sys/rocksdb/include" -I"$sys/rocksdb" -I"$lz4/liblz4/lib" \
        || die "RocksDB did not compile; see the errors above"
      ar crs "$dir/librocksdb.a" "$dir"/units/*.o
      cp -r "$sys/rocksdb/include/rocksdb" "$dir/include/"
      rm -rf "$dir/units"
      (cd "$dir" && find librocksdb.a include -type f -exec sha256sum {} + >complete)
      say "RocksDB built in $((SECONDS - start)) s"
    fi
    flock -u 9
  fi
  # RocksDB's fault injection env, for the power cut tests.
  local shim=storage/tests/fault_env.cc faults
  faults="$dir/faults-$(sha256sum "$shim" | cut -c1-16)"
  if [[ ! -f $faults/libcoracle_fault_env.a ]]; then
    local made
    made=$(mktemp -d "$dir/faults.XXXXXX")
    g++ "${flags[@]}" -I"$sys/rocksdb/include" -I"$sys/rocksdb" -c "$shim" -o "$made/fault_env.o" \
      || die "$shim did not compile; see the errors above"
    ar crs "$made/libcoracle_fault_env.a" "$made/fault_env.o"
    rm "$made/fault_env.o"
    # Rename atomically; a concurrent setup may have finished first.
    mv -T "$made" "$faults" 2>/dev/null || rm -rf "$made"
  fi
  local wanted
  wanted=$(printf '# Written by ./x setup.\n[env]\nROCKSDB_LIB_DIR = "%s"\nROCKSDB_STATIC = "1"\nROCKSDB_INCLUDE_DIR = "%s"\nCORACLE_FAULT_ENV_DIR = "%s"\n' "$dir" "$dir/include" "$faults")
  [[ -f .cargo/local.toml && $(<.cargo/local.toml) == "$wanted" ]] || printf '%s\n' "$wanted" >.cargo/local.toml
}

# Forces a rebuild if another checkout used the target directory last. Cargo compares only
# modification times, so it would reuse that checkout's binaries and tests.
invalidate_other_builds() {
  local last="$CARGO_TARGET_DIR/checkout"
  [[ -f $last && $(<"$last") == "$PWD" ]] && return
  mkdir -p "$CARGO_TARGET_DIR"
  find . -name '*.rs' -exec touch {} +
  printf '%s' "$PWD" >"$last"
}

setup() {
  command -v cargo >/dev/null || die "cargo is missing: install Rust with rustup (https://rustup.rs), then run again"
  install_packages "${packages[@]}"
  cargo fetch --locked --quiet
  build_rocksdb
  invalidate_other_builds
}

# Puts SeaweedFS, the S3 server of `./x jepsen restore`, on the PATH: conda-forge's build on x86_64,
# which is downloaded once per user. Elsewhere it must already be there.
use_seaweedfs() {
  install_packages "${test_tools[@]}"
  [[ $(uname -m) == x86_64 ]] || return 0
  local name=seaweedfs-4.18-hfc2019e_0 made
  local sha256=9267bfd6eaa3b3c0fd8278f28cca98b8f63c8593b1ab02b309aad26043445288
  if [[ ! -x $cache/$name/weed ]]; then
    say "downloading $name from conda-forge (77 MB)"
    made=$(mktemp -d "$cache/$name.XXXXXX")
    (cd "$made" \
      && curl -fsSL --retry 3 --max-time 600 -o package.zip "https://conda.anaconda.org/conda-forge/linux-64/$name.conda" \
      && sha256sum --quiet -c <<<"$sha256  package.zip" \
      && python3 -m zipfile -e package.zip . \
      && tar --zstd -xf "pkg-$name.tar.zst" bin/weed) \
      || { rm -rf "$made"; die "cannot install SeaweedFS: pass --weed FILE or --bucket folder"; }
    # Rename atomically; a concurrent run may have finished first.
    mv -T "$made/bin" "$cache/$name" 2>/dev/null || true
    rm -rf "$made"
  fi
  PATH="$cache/$name:$PATH"
}

# --- commands ----------------------------------------------------------------------------------

# Buckets in S3, GCS and Azure. The demo and the benchmarks do without their dependencies.
cloud=(--features coracle-cli/cloud)

command="${1:-help}"
[[ $# -gt 0 ]] && shift
case "$command" in
  setup)
    setup
    install_packages "${test_tools[@]}"
    say "ready: cargo build, ./x demo, ./x test"
    ;;
  demo)
    setup
    cargo build --locked -p coracle-cli
    # Without a terminal the tour runs unattended and ends with a verdict and an exit code.
    if [[ ! -t 0 || ! -t 1 ]] && [[ $# -eq 0 ]]; then set -- --script tour; fi
    exec "$CARGO_TARGET_DIR/debug/coracle" demo "$@"
    ;;
  test)
    setup
    install_packages "${test_tools[@]}"
    cargo test --locked --workspace "${cloud[@]}" "$@"
    ;;
  verify)
    setup
    cargo fmt --all --check
    DOCS_RS=1 cargo clippy --locked --workspace "${cloud[@]}" --all-targets --target-dir "$CARGO_TARGET_DIR/lint" -- -D warnings
    DOCS_RS=1 RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace "${cloud[@]}" --no-deps --quiet --target-dir "$CARGO_TARGET_DIR/lint"
    ;;
  fix)
    setup
    CORACLE_REGENERATE=1 cargo test --locked --quiet -p coracle-proto generated
    CORACLE_REGENERATE=1 cargo test --locked --quiet -p coracle-server --test it -- config the_generated_page
    CORACLE_REGENERATE=1 cargo test --locked --quiet -p coracle-cli --test it -- third_party help::
    cargo fmt --all
    DOCS_RS=1 cargo clippy --locked --workspace "${cloud[@]}" --all-targets --fix --allow-dirty --allow-staged --target-dir "$CARGO_TARGET_DIR/lint"
    ;;
  sim | jepsen)
    setup
    cargo build --locked --quiet -p coracle-cli -p coracle-jepsen "${cloud[@]}"
    [[ $command == sim ]] && set -- sim "$@"
    if [[ ${1:-} =~ ^(elastic|security)$ && "$*" != *--program* && "$*" != *--help* ]]; then
      say "building release servers, because this test checks latency or deadlines (20 minutes the first time)"
      cargo build --locked --quiet --release -p coracle-cli --features coracle-cli/jemalloc
      set -- "$@" --program "$CARGO_TARGET_DIR/release/coracle"
    fi
    if [[ ${1:-} == restore && ! "$*" =~ --bucket[\ =]folder|--weed|--help ]]; then use_seaweedfs; fi
    exec "$CARGO_TARGET_DIR/debug/coracle-jepsen" "$@"
    ;;
  bench)
    setup
    case "${1:-}" in
      # These are Debian's stock packages. The benchmark starts them only while it measures.
      setup | report | compare) install_packages "${peers[@]}" ;;
    esac
    # Only a release build gives meaningful figures.
    cargo build --locked --quiet --release -p coracle-cli -p coracle-benches --features coracle-cli/jemalloc
    [[ ${1:-} == setup ]] && set -- peers
    exec "$CARGO_TARGET_DIR/release/coracle-bench" "$@"
    ;;
  *)
    cat <<'HELP'
./x setup     install build dependencies, build RocksDB once per user
./x demo      run five local nodes; without a terminal, run the unattended tour
./x test      run all tests
./x verify    check formatting, lints and docs (read-only)
./x fix       format, regenerate files, apply lints
./x sim       run simulated clusters
./x jepsen    run the fault harness
./x bench     run the load generator
./x bench report [--quick]   compare with etcd, Redis and RocksDB; write docs/performance.md
HELP
    [[ $command == help || $command == --help || $command == -h ]] || exit 2
    ;;
esac
