# Runs the soaks, and the nightly tier of `.ci/release`. CONTRIBUTING.md explains how to count the results toward a release.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash # with pipefail, even in a container

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - id: list
        run: |
          steps=$(.ci/release --matrix | jq --raw-input --null-input --compact-output '[inputs]')
          echo "steps=$steps" >>"$GITHUB_OUTPUT"

  check:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    container:
      image: rust:1.100.1-bookworm
      options: --init --privileged --shm-size=8g
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - uses: actions/setup-node@v4
        with: { node-version: 26 }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: apt-get update && apt-get install --yes --no-install-recommends python3-venv
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/release ${{ matrix.step }}
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.step }}-${{ github.run_attempt }}
          # The step's result and log, and any input that made a fuzzer fail.
          path: |
            .git/checks/
            fuzz/artifacts/
          include-hidden-files: true
