# Builds the npm packages for all platforms, and tries each on a machine of its kind. Somebody starts it by hand, and says whether it
# publishes them. npm trusts this file name and the environment `npm` instead of a token: `docs/CONTRIBUTING.md` has the setup.
name: packages

on:
  workflow_dispatch:
    inputs:
      publish:
        description: Publish the packages on npm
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
