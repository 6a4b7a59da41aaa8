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
    name: ${{ matrix.command }} (Python ${{ matrix.python }})
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11"]
        command:
          - .ci/run demo
          - .ci/run test
          - .ci/run docs
          - .ci/run integration
          - .ci/run validator-test
          - .ci/run frameworks
          - .ci/run interop
          - .ci/run migration-test
          - make lint-workflows dist
        include:
          - python: "3.13"
            command: .ci/run unit
    env:
      TORCH_INDEX_URL: https://download.pytorch.org/whl/cpu # The default build would fill the runner's disk.
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The compatibility tests run earlier releases from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/setup-go@v6
        id: go
        with:
          go-version: "1.26"
          cache: false
      - uses: actions/cache@v4
        with:
          path: /tmp/cache
          key: ${{ matrix.command }}-${{ matrix.python }}-${{ hashFiles('constraints.txt', '**/requirements.txt', '**/go.sum', '**/package-lock.json') }}
          restore-keys: ${{ matrix.command }}-${{ matrix.python }}-
      # tools/build_cache.py checks the inputs of each entry. This key only decides when the directory is saved again.
      - uses: actions/cache@v4
        with:
          path: /tmp/xdg-cache/swarmp2p-dev/builds
          key: builds-${{ matrix.command }}-${{ matrix.python }}-${{ steps.go.outputs.go-version }}-${{ hashFiles('LICENSE', 'Makefile', 'constraints.txt', 'pyproject.toml', 'contracts/**', 'interop/kubo/*', 'tools/*', 'validator/**', matrix.command == '.ci/run test' && 'swarmp2p/**/*.py' || 'LICENSE') }}
          restore-keys: builds-${{ matrix.command }}-${{ matrix.python }}-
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
