# Runs the gate and the parts `update` and `builds` on pushes and pull requests, and all parts every night, each as a job of its own.
# `docs/CONTRIBUTING.md` describes them.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  # Starts all parts.
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

env:
  # A newer Clippy has new lints, which would fail a commit that has not changed.
  RUSTUP_TOOLCHAIN: "1.100.0"

jobs:
  parts:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      all: ${{ steps.list.outputs.all }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # Hosted runners have cgroup v2, and cannot run Kubernetes. The variable KUBERNETES_RUNNER names a runner with cgroup v1.
      - id: list
        env:
          WITHOUT: ${{ vars.KUBERNETES_RUNNER && '^$' || 'kubernetes' }}
        run: echo "all=$(.ci/full --list | grep -v "$WITHOUT" | jq --null-input --raw-input --compact-output '[inputs]')" >>"$GITHUB_OUTPUT"

  linux:
    name: ${{ matrix.part }}
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '["gate", "update", "builds"]' || needs.parts.outputs.all) }}
    runs-on: ${{ contains(matrix.part, 'kubernetes') && vars.KUBERNETES_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: ${{ startsWith(matrix.part, 'nightly') && 345 || 75 }}
    steps:
      - uses: actions/checkout@v7
        with:
          # The mixed clusters build the newest release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile default
      # Tests start programs from the checkout in a user namespace, where root has no special access to the files of the runner's user.
      - run: chmod o+x "$HOME"
      # As root, which installs packages and creates network namespaces.
      - name: Run the checks
        env:
          PART: ${{ matrix.part }}
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/full "$PART"
      - uses: actions/upload-artifact@v7
        if: failure() || cancelled()
        with:
          name: logs-${{ matrix.part }}-${{ github.run_attempt }}
          path: target/test-logs
          if-no-files-found: ignore

  packages:
    name: packages on ${{ matrix.runner }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Build both packages, and run the README's first examples
        run: |
          .ci/release/build-binaries.sh target/tried/binaries
          .ci/release/assemble-release.sh target/tried/binaries target/tried
          .ci/release/try-packages.sh target/tried/files
