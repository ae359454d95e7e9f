# Functions for the scripts of this folder, which source this file in the root of the repository.

# `.ci/install redis` puts redis-server, redis-cli and redis-benchmark there.
PATH=$PWD/target/tools/redis/bin:$PATH

step() { printf '\n== %s (after %d s)\n' "$*" "$SECONDS"; "$@"; }
fail() { echo "FAILED: $*" >&2; exit 1; }

# When the script exits, ends its background jobs and removes a folder: remove_at_exit FOLDER
remove_at_exit() {
    cluster_folder=$1
    trap 'kill -TERM $(jobs -p) 2>/dev/null || true; wait; rm -rf "$cluster_folder"' EXIT
}

# Starts three servers with `pontoon up`, and waits until they serve: start_cluster FOLDER [SERVER FLAG...]
#
# Sets `ports`. The servers' output is in FOLDER/up.log. When the script exits, its background jobs end, and the folder
# is removed. PONTOON_CI_BINARY names the program. Without it, cargo builds one. PONTOON_CI_PORT names the first port.
start_cluster() {
    remove_at_exit "$1"
    [ -n "${PONTOON_CI_BINARY:-}" ] || cargo build --locked --quiet
    local port=${PONTOON_CI_PORT:-17001} log=$cluster_folder/up.log
    ports=("$port" $((port + 1)) $((port + 2)))
    "${PONTOON_CI_BINARY:-target/debug/pontoon}" up --dir "$cluster_folder/data" --port "$port" -- "${@:2}" >"$log" 2>&1 &
    for _ in {1..600}; do
        grep -qs redis-cli "$log" && return
        kill -0 $! 2>/dev/null || break
        sleep 0.2
    done
    cat "$log"
    fail "pontoon up didn't start three servers"
}
