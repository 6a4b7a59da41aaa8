# Runs the project's own commands, and publishes nothing. Check changes to this file with `make lint-workflows`.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/run demo
          - .ci/run test
          - .ci/run types
          - .ci/run contracts
          - .ci/run docs
          - .ci/run integration
          - .ci/run validator-test
          - .ci/run frameworks
          - .ci/run interop
          - .ci/run migration-test
          - make lint-workflows dist
    env:
      TORCH_INDEX_URL: https://download.pytorch.org/whl/cpu # The default build would fill the runner's disk.
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The compatibility tests run earlier releases from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-go@v6
        id: go
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/cache@v4
        with:
          path: /tmp/cache
          key: ${{ matrix.command }}-${{ hashFiles('.python-version', 'constraints.txt', '**/requirements.txt', '**/go.sum', '**/package-lock.json') }}
          restore-keys: ${{ matrix.command }}-
      # tools/build_cache.py checks the inputs of each entry. This key only decides when the directory is saved again.
      - uses: actions/cache@v4
        with:
          path: /tmp/xdg-cache/swarmp2p-dev/builds
          key: builds-${{ matrix.command }}-${{ steps.go.outputs.go-version }}-${{ hashFiles('LICENSE', 'Makefile', 'constraints.txt', 'pyproject.toml', 'contracts/**', 'interop/kubo/*', 'tools/*', 'validator/**', matrix.command == '.ci/run types' && 'swarmp2p/**/*.py' || 'LICENSE') }}
          restore-keys: builds-${{ matrix.command }}-
      - name: Allow the sandbox to create user namespaces
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      # The targets install system packages and create network namespaces, so they run as root, in a copy that root owns.
      - name: Run ${{ matrix.command }}
        run: |
          sudo cp -R . /srv/swarmp2p
          cd /srv/swarmp2p
          sudo mkdir -p /tmp/xdg-cache/swarmp2p-dev/builds
          sudo env "PATH=$PATH" "TORCH_INDEX_URL=$TORCH_INDEX_URL" UV_CACHE_DIR=/tmp/cache/uv GOCACHE=/tmp/cache/go-build \
            GOMODCACHE=/tmp/cache/go-modules npm_config_cache=/tmp/cache/npm XDG_CACHE_HOME=/tmp/xdg-cache \
            ${{ matrix.command }}
          sudo chown -R "$USER" /tmp/cache /tmp/xdg-cache

  wheels:
    name: Demo, wheels and the README's example (${{ matrix.system }})
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.13
            3.14
            3.15
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: validator/go.sum
      - if: runner.os == 'macOS'
        run: brew install gmp pkgconf secp256k1
      - if: runner.os == 'Linux'
        run: sudo tools/system-packages gmp && sudo tools/system-packages secp256k1
      - run: make demo PYTHON=python3.14
      - run: make dist ARGS=--this-platform
      - name: Install with plain pip, from wheels alone
        run: |
          wheel=$(echo dist/*/swarmp2p-*.whl)
          python3.15 -m venv /tmp/app
          /tmp/app/bin/pip install torch --index-url https://download.pytorch.org/whl/cpu
          /tmp/app/bin/pip install --only-binary :all: --find-links "$(dirname "$wheel")" "${wheel}[demo,torch]"
          /tmp/app/bin/pip check
      - run: /tmp/app/bin/python tools/run_readme_example.py
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.system }}
          path: dist/*/*
          if-no-files-found: error
