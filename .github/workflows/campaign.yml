# The campaign tier. Each run explores new seeds, and prints the commands that reproduce its failures.
name: Campaign

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  campaign:
    strategy:
      fail-fast: false
      matrix:
        parts: [raft cluster stores jobs fuzz soak, tests]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: python:3.11-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/install-tools /opt/tools faults postgresql pgbouncer redis valkey && echo /opt/tools/bin >>"$GITHUB_PATH"
      - run: python -m pip install tox
      - run: tox -e campaign -- --minutes 240 --seed "${GITHUB_RUN_NUMBER}000000000" --only ${{ matrix.parts }}
