# Runs the random tests with new seeds, the fuzzers and the planted bugs.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    strategy:
      fail-fast: false
      matrix:
        part: [simulator, swarm, fuzzers]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: rust:1.95.0-bookworm
      options: --init --privileged --shm-size=8g
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/soak 20 ${{ matrix.part }}
      - if: failure() && matrix.part == 'fuzzers'
        uses: actions/upload-artifact@v4
        with:
          name: failing-inputs
          path: fuzz/artifacts/
