# Builds the npm packages, the wheels and the command line for all platforms, and tries each on a machine of its kind. A pushed tag attaches
# them to a GitHub release. A run that is started by hand attaches nothing, and can publish on npm and PyPI, which trust this file name and
# the environments `npm` and `pypi` instead of a token. `docs/releasing.md` has the steps for both.
#
# A failure on macOS or Windows fails the run, but only leaves that platform out. GitHub skips a job after a failure of any ancestor, so each
# job after `others` has `!cancelled()` and names the results that it needs. "Re-run failed jobs" repeats them all, and they add what is missing.
name: packages

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:
    inputs:
      publish:
        description: Publish the packages on npm and PyPI
        type: boolean
        default: false

permissions:
  contents: read

defaults:
  run:
    shell: bash

# Two runs never attach files to one release at the same time.
concurrency:
  group: packages-${{ github.ref }}
  cancel-in-progress: false

env:
  # As in `ci.yml`. A job that is repeated later uses the same compiler.
  RUSTUP_TOOLCHAIN: "1.100.0"

jobs:
  check-tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - if: github.event_name == 'push'
        run: .ci/release/check-tag.sh "$GITHUB_REF_NAME" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"

  build-linux:
    needs: check-tag
    strategy:
      fail-fast: false
      matrix:
        include:
          - { platform: linux-x64, target: x86_64-unknown-linux-gnu }
          - { platform: linux-arm64, target: aarch64-unknown-linux-gnu }
          - { platform: linux-x64-musl, target: x86_64-unknown-linux-musl }
          - { platform: linux-arm64-musl, target: aarch64-unknown-linux-musl }
    runs-on: ubuntu-24.04
    timeout-minutes: 60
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
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target ${{ matrix.target }}
      - run: pip install cargo-zigbuild==0.25.1 ziglang==0.17.1
      - run: .ci/release/build-binaries.sh target/binaries ${{ matrix.platform }}
      - uses: actions/upload-artifact@v7
        with:
          name: binaries-${{ matrix.platform }}
          path: target/binaries
          if-no-files-found: error
          overwrite: true

  others:
    needs: check-tag
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel, windows-2025]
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
      - run: .ci/release/build-binaries.sh target/binaries
      - run: .ci/release/assemble-release.sh target/binaries target/packages
      - run: .ci/release/try-packages.sh target/packages/files
      - if: github.event_name != 'push'
        run: PACKAGES=target/packages/npm node --test src/nodejs/tests/pack.test.mjs
      # Last, so that only a platform that has passed is in the release.
      - uses: actions/upload-artifact@v7
        with:
          name: binaries-${{ matrix.runner }}
          path: target/binaries
          if-no-files-found: error
          overwrite: true

  assemble:
    needs: [build-linux, others]
    if: ${{ !cancelled() && needs.build-linux.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 15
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
      - uses: actions/download-artifact@v8
        with:
          pattern: binaries-*
          path: target/binaries
          merge-multiple: true
      - name: Report the platforms that are left out
        run: |
          for platform in darwin-x64 darwin-arm64 win32-x64; do
            if [ ! -d "target/binaries/$platform" ]; then
              echo "::warning::$platform is left out, because its build or its trial has failed"
              echo "- **$platform is left out.** See its job in \`others\`, and docs/releasing.md." >>"$GITHUB_STEP_SUMMARY"
            fi
          done
      - run: .ci/release/assemble-release.sh target/binaries target/packages
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/packages
          if-no-files-found: error
          overwrite: true

  try-linux:
    needs: assemble
    if: ${{ !cancelled() && needs.assemble.result == 'success' }}
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        libc: [glibc, musl]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    env:
      TRY: |
        .ci/release/try-packages.sh target/packages/files
        if [ "$GITHUB_EVENT_NAME" != push ]; then
          (cd src/nodejs && npm ci && npm run build)
          PACKAGES=target/packages/npm node --test src/nodejs/tests/pack.test.mjs
        fi
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version: "3.10"
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: target/packages
      - if: matrix.libc == 'glibc'
        run: sh -ec "$TRY"
      - if: matrix.libc == 'musl'
        run: |
          docker run --rm --init --env GITHUB_EVENT_NAME --volume "$PWD:/roomcast" --workdir /roomcast node:26-alpine \
            sh -ec "apk add bash curl python3; $TRY"

  attach:
    needs: try-linux
    if: ${{ !cancelled() && github.event_name == 'push' && needs.try-linux.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: target/packages
      - run: .ci/release/attach-release.sh target/packages/files
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}

  source-archive:
    if: github.event_name != 'push'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: pip install --constraint tests/requirements-slow.txt maturin && maturin sdist --out ../../target/python-dist
        working-directory: src/python
      - name: Build from the archive, and send a message across two workers
        run: |
          pip install --requirement src/python/tests/requirements.txt target/python-dist/*.tar.gz
          python src/python/tests/apps/installed.py
      - uses: actions/upload-artifact@v7
        with:
          name: python-source
          path: target/python-dist
          if-no-files-found: error
          overwrite: true

  publish-python:
    needs: [try-linux, source-archive]
    if: ${{ !cancelled() && inputs.publish && needs.try-linux.result == 'success' && needs.source-archive.result == 'success' }}
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: python-*
          path: dist
          merge-multiple: true
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: packages
      - run: cp packages/files/*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          # What an earlier try has published stays.
          skip-existing: true

  publish:
    needs: try-linux
    if: ${{ !cancelled() && inputs.publish && needs.try-linux.result == 'success' }}
    runs-on: ubuntu-24.04
    environment: npm
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          registry-url: https://registry.npmjs.org
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: packages
      - run: .ci/release/publish-npm.sh packages/npm
