# The quick and full tiers of tests. See docs/testing.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  quick:
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-24.04]
        python: ["3.10", "3.11", "3.12", "3.13", "3.14"]
        include:
          - { machine: macos-15, python: "3.13" }
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: python -m pip install tox && tox -e py

  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      # The fault tests need privileges to create network namespaces, and an init process to reap what they kill.
      image: python:3.11-bookworm
      options: --privileged --init
    env:
      REQUIRED_STORES: postgresql pgbouncer redis valkey etcd kubernetes
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  store:
    strategy:
      fail-fast: false
      matrix:
        store: [consul, mysql, mariadb, zookeeper, mongodb, dynamodb]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container:
      image: python:3.11-bookworm
      options: --init
    env:
      REQUIRED_STORES: ${{ matrix.store }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/install-tools /opt/tools "$REQUIRED_STORES" && echo /opt/tools/bin >>"$GITHUB_PATH"
      - run: python -m pip install tox && tox -e full -- -k "$REQUIRED_STORES"
