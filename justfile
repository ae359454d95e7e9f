# Runs the release checklist: just release 0.1.0
release version:
    .ci/release {{version}}
