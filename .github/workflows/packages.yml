# Builds the npm packages and the Python wheels for all platforms, and tries each on a machine of its kind. Somebody starts it by hand, and
# says whether it publishes them. The registries trust this file name and the environments `npm` and `pypi` instead of a token:
# `docs/CONTRIBUTING.md` has the setup.
name: packages

on:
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

jobs:
  linux:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-node@v7
        with:
          node-version: 22
      - name: Install what builds for other platforms
        run: |
          rustup target add {x86_64,aarch64}-unknown-linux-{gnu,musl}
          python3 -m venv "$RUNNER_TEMP/zig"
          "$RUNNER_TEMP/zig/bin/pip" install cargo-zigbuild==0.24.1 ziglang==0.17.1
          echo "$RUNNER_TEMP/zig/bin" >> "$GITHUB_PATH"
      - run: npm ci
        working-directory: src/nodejs
      - run: npm run build && node pack.mjs ../../target/packages linux-x64 linux-arm64 linux-x64-musl linux-arm64-musl
        working-directory: src/nodejs
      # Links, for trying the folders as they are.
      - run: rm -r target/packages/roomcast/node_modules
      - uses: actions/upload-artifact@v7
        with:
          name: packages-linux
          path: target/packages
          if-no-files-found: error

  others:
    strategy:
      matrix:
        runner: [macos-15, macos-15-intel, windows-2025]
    runs-on: ${{ matrix.runner }}
    env:
      # Otherwise the addon asks for the version of macOS that builds it.
      MACOSX_DEPLOYMENT_TARGET: "11.0"
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-node@v7
        with:
          node-version: 22
      - run: npm ci
        working-directory: src/nodejs
      - run: npm run build && npm run addon published && node pack.mjs ../../target/packages
        working-directory: src/nodejs
      # Without the package `roomcast`, which comes from Linux: the lines of its files may end in another way on Windows.
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages/roomcast-*
          if-no-files-found: error

  try:
    needs: [linux, others]
    strategy:
      fail-fast: false
      matrix:
        include:
          - runner: ubuntu-24.04
          - runner: ubuntu-24.04-arm
          - runner: ubuntu-24.04
            image: node:22-alpine
          - runner: ubuntu-24.04-arm
            image: node:22-alpine
          - runner: macos-15
          - runner: macos-15-intel
          - runner: windows-2025
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-node@v7
        with:
          node-version: 22
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          path: target/packages
          merge-multiple: true
      - run: npm ci && npm run build
        working-directory: src/nodejs
      - name: Install the packages in a new project, and send a message across two servers
        env:
          IMAGE: ${{ matrix.image }}
        run: |
          try=(env PACKAGES=target/packages node --test src/nodejs/tests/pack.test.mjs)
          if [ -n "$IMAGE" ]; then
            try=(docker run --rm --volume "$PWD:/roomcast" --workdir /roomcast "$IMAGE" "${try[@]}")
          fi
          "${try[@]}"

  wheels:
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-gnu, options: --zig --compatibility manylinux2014 }
          - { runner: ubuntu-24.04, target: aarch64-unknown-linux-gnu, options: --zig --compatibility manylinux2014 }
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-musl, options: --zig --compatibility musllinux_1_2 }
          - { runner: ubuntu-24.04, target: aarch64-unknown-linux-musl, options: --zig --compatibility musllinux_1_2 }
          - { runner: macos-15, target: aarch64-apple-darwin }
          - { runner: macos-15-intel, target: x86_64-apple-darwin }
          - { runner: windows-2025, target: x86_64-pc-windows-msvc }
    runs-on: ${{ matrix.runner }}
    env:
      MACOSX_DEPLOYMENT_TARGET: "11.0"
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: rustup target add ${{ matrix.target }} && pip install --constraint src/python/tests/requirements-slow.txt maturin
      - if: runner.os == 'Linux'
        run: pip install ziglang==0.17.1
      - run: maturin build --locked --profile published --target ${{ matrix.target }} ${{ matrix.options }} --out ../../target/python-dist
        working-directory: src/python
      - uses: actions/upload-artifact@v7
        with:
          name: python-${{ matrix.target }}
          path: target/python-dist
          if-no-files-found: error

  source-archive:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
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

  try-wheels:
    needs: wheels
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-24.04, python: "3.10" }
          - { runner: ubuntu-24.04-arm }
          - { runner: ubuntu-24.04, image: "python:3.13-alpine" }
          - { runner: ubuntu-24.04-arm, image: "python:3.13-alpine" }
          - { runner: macos-15 }
          - { runner: macos-15-intel }
          - { runner: windows-2025 }
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python || '3.13' }}
      - uses: actions/download-artifact@v8
        with:
          pattern: python-*
          path: target/python-dist
          merge-multiple: true
      - name: Install the wheel, and send a message across two workers
        env:
          IMAGE: ${{ matrix.image }}
        run: |
          try=(sh -ec '
            pip install --constraint src/python/tests/requirements.txt "python-socketio[client]" uvicorn
            pip install --no-index --only-binary roomcast --find-links target/python-dist roomcast
            python src/python/tests/apps/installed.py')
          if [ -n "$IMAGE" ]; then
            try=(docker run --rm --volume "$PWD:/roomcast" --workdir /roomcast "$IMAGE" "${try[@]}")
          fi
          "${try[@]}"

  publish-python:
    needs: [try-wheels, source-archive]
    if: inputs.publish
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
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          # What an earlier try has published stays.
          skip-existing: true

  publish:
    needs: try
    if: inputs.publish
    runs-on: ubuntu-24.04
    environment: npm
    permissions:
      id-token: write
    steps:
      - uses: actions/setup-node@v7
        with:
          # Trusted publishing needs npm 11.5.1, and Node.js 22 comes with npm 10.
          node-version: 24
          registry-url: https://registry.npmjs.org
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          path: packages
          merge-multiple: true
      # The addons first: nobody gets `roomcast` without them. What an earlier try has published stays.
      - run: |
          for folder in packages/roomcast-* packages/roomcast; do
            package=$(jq -r '"\(.name)@\(.version)"' "$folder/package.json")
            if [ -z "$(npm view "$package" version 2>/dev/null)" ]; then
              npm publish --access public "./$folder"
            fi
          done
