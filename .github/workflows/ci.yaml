# Runs the short form of each check. The long forms are in `.ci/release`, and run nightly or before a release.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        group: [lints, tests, system]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    # `.ci/install` needs Debian. Some checks create namespaces as root, and keep their data in memory.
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
      # Caches Cargo's downloads and compiled dependencies, but not the workspace's own crates.
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.group }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      # Caches are saved in reverse order, so the tools are saved before rust-cache prunes `target`.
      - uses: actions/cache@v4
        with:
          path: target/tools
          key: tools-${{ matrix.group }}-${{ hashFiles('.ci/install') }}
      - run: .ci/run ${{ matrix.group }}

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: testing/system/image

  # A smoke test for development on a Mac, because the other tests need Linux. Releases have their own macOS job.
  macos:
    if: github.workflow == 'CI'
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: .ci/install protoc-macos
      - run: PROTOC=$PWD/target/tools/protoc-macos/bin/protoc cargo build --locked
      - run: npm install ioredis@6.2.0
      - run: PATH=$PWD/target/debug:$PATH node --test examples/failover.test.js
