# Runs the steps that `.ci/run` lists. At the end, prints their times, and then the output of each failed one.
# shellcheck shell=bash

records=$(mktemp -d)
failed=$records/failed
trap finish EXIT
# Background jobs ignore Ctrl-C.
trap 'kill 0' INT
# After a signal without a trap, `finish` would see the status 0.
trap 'exit 1' TERM HUP

# Runs a step and shows its output. A failure ends the script: step NAME COMMAND...
step() {
    printf '\n== %s (after %d s)\n' "$1" "$SECONDS"
    record "$@"
}

# Starts a step in the background: start NAME COMMAND...
start() {
    echo "== $1 starts (after $SECONDS s)"
    { record "$@" >/dev/null && echo "== $1 has passed" || echo "== $1 has FAILED"; } &
}

# Waits for the steps in the background. A failure ends the script.
join() {
    wait
    [ ! -e "$failed" ]
}

record() {
    local TIMEFORMAT="$1 $SECONDS %0R %0U %0S"
    { time "${@:2}" </dev/null 2>&1 | tee "$records/$1.log"; } 2>>"$records/times" && return
    echo "$1" >>"$failed"
    return 1
}

finish() {
    local status=$? name began wall user system
    wait
    printf '\n%-16s %8s %8s %10s\n' step began seconds CPU
    [ ! -e "$records/times" ] || while read -r name began wall user system; do
        printf '%-16s %8d %8d %10d\n' "$name" "$began" "$wall" $((user + system))
    done <"$records/times"
    if [ -e "$failed" ]; then
        for name in $(<"$failed"); do
            printf '\n== The output of %s\n' "$name"
            # For the Rust tests, repeat only the failures.
            sed -n '/^failures:$/,/^test result:/p; /^error: [0-9]* targets\? failed/,$p' "$records/$name.log" | grep '' || cat "$records/$name.log"
        done
        echo "FAILED: $(xargs <"$failed")"
        status=1
    elif [ "$status" = 0 ]; then
        unchecked=$(grep -h '^NOT CHECKED' "$records"/*.log) || true
        echo "All checks passed in $SECONDS s${unchecked:+, except for one that did not run. $unchecked}."
    fi
    rm -rf "$records"
    exit "$status"
}
