# The quick and full tiers of tests. A pull request gets the linter, the type checker, the docs' build and the quick
# tier. The rest runs on main, on request, and for a tag, whose release workflow calls this one.
# See docs/internals/testing.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

# A new commit cancels the run of the previous one.
concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        # The type checker is part of the environment quick.
        environment: [lint, quick, docs]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # The tests compare the stored samples with those of the release.
          fetch-depth: 0
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.11"
      - run: python -m pip install tox && tox -e ${{ matrix.environment }}

  quick:
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-24.04]
        python: ["3.10", "3.11", "3.12", "3.13", "3.14", "3.15"]
        include:
          - { machine: macos-15, python: "3.13" }
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: ${{ matrix.python }}
      - run: python -m pip install tox && tox -e py
      # Signals, forks, threads and the compiled modules differ most between Python versions and systems.
      - run: tox -e py --skip-pkg-install -- --tier full tests/core tests/runtime tests/electors tests/ext
        if: github.event_name != 'pull_request'
      # So does the cancellation of a coroutine.
      - run: tox -e py --skip-pkg-install -- --tier full tests/docs/printed/test_asyncio_forms.py
        if: github.event_name != 'pull_request' && runner.os == 'Linux'
      # The demo is the first thing that a user runs. On Linux, the full tier runs it.
      - run: .tox/py/bin/python -m tenure demo
        if: runner.os == 'macOS'

  full:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    # About twice the longest run so far, because this job gates a release.
    timeout-minutes: 150
    container:
      # The fault tests need privileges to create network namespaces, and an init process to reap what they kill.
      image: python:3.11-bookworm
      options: --privileged --init
    env:
      REQUIRED_STORES: postgresql pgbouncer redis valkey etcd kubernetes mosquitto websockets
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # The rolling upgrade builds the released commit.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  # This job needs the runner's Docker engine, so it cannot run in a container.
  rollout:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      REQUIRED_STORES: docker
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: .ci/install-tools "$RUNNER_TEMP/tools" docker && echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - run: python -m pip install tox && tox -e full -- tests/system/platforms

  store:
    if: github.event_name != 'pull_request'
    strategy:
      fail-fast: false
      matrix:
        store: [consul, mysql, mariadb, zookeeper, mongodb, dynamodb]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: python:3.11-bookworm
      options: --init
    env:
      REQUIRED_STORES: ${{ matrix.store }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/install-tools /opt/tools "$REQUIRED_STORES" && echo /opt/tools/bin >>"$GITHUB_PATH"
      - run: python -m pip install tox && tox -e full -- -k "$REQUIRED_STORES"
