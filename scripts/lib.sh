# Sourced by the scripts beside it: where things are, and the release build.

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
release=$target/release
# The oldest glibc on which the packages run.
oldest_glibc=2.28

say() { printf '%s\n' "$*" >&2; }
die() { say "$(basename "$0"): $*"; exit 1; }

# True if BINARY is missing or older than any source file.
is_stale() {
    [ ! -x "$1" ] || [ -n "$(find "$root" -path "$target" -prune -o -path "$root/.git" -prune -o \
        -type f \( -name '*.rs' -o -name Cargo.toml -o -name Cargo.lock \) -newer "$1" -print -quit)" ]
}

# build_tools PROFILE [TOOL...]: builds zabfs, `cluster` and further binaries of `tests/`, if they are stale, and sets
# ZABFS_BIN. A ZABFS_BIN that is set already is used as it is.
build_tools() {
    local profile=$1 name stale=()
    shift
    command -v cargo > /dev/null || die "cargo is missing; install Rust from https://rustup.rs"
    for name in zabfs cluster "$@"; do
        if [ -n "${ZABFS_BIN:-}" ]; then
            [ "$name" = zabfs ] || [ -x "$target/$profile/$name" ] || stale+=("$name")
        elif is_stale "$target/$profile/$name"; then
            stale+=("$name")
        fi
    done
    if [ ${#stale[@]} -gt 0 ]; then
        say "building (the first time takes some minutes) ..."
        # Without the simulator, which takes long to compile.
        (cd "$root" && cargo build --profile "$profile" --locked -p zabfs -p cluster-tests --no-default-features \
            "${stale[@]/#/--bin=}") >&2 || die "the build failed"
        # A build with nothing to do leaves the files as old as they are.
        (cd "$target/$profile" && touch "${stale[@]}")
    fi
    export ZABFS_BIN=${ZABFS_BIN:-$target/$profile/zabfs}
}

# The same with the profile of packages and benchmarks.
build_release() { build_tools release; }

# build_portable MACHINE PACKAGE: builds a package's binary for the oldest glibc, and prints its path.
build_portable() {
    local triple=$1-unknown-linux-gnu
    "$root/scripts/install-tools" package || exit 1
    (cd "$root" && PATH=$target/tools/zig/bin:$PATH cargo zigbuild --release --locked -p "$2" --target "$triple.$oldest_glibc") >&2 \
        || die "the build failed"
    echo "$target/$triple/release/$2"
}
