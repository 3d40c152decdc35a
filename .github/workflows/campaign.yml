# The campaign tier, the time limits, the tests of scale and the newest dependencies. Each run explores new seeds, and
# prints the commands that reproduce its failures.
name: Campaign

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  plan:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.11"
      - run: python -m pip install pytest
      - id: list
        run: |
          # The platforms have their own job, because they need the runner's Docker engine.
          parts="$(python -m tests.campaign --list --skip platforms)"
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  campaign:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.plan.outputs.parts) }}
        command: [tox -e campaign -- --factor 20 --only]
        include:
          - { part: tests/system/timing tests/system/scale, command: tox -e scale -- }
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: python:3.11-bookworm
      options: --privileged --init
    env:
      REQUIRED_STORES: postgresql pgbouncer redis valkey etcd kubernetes consul mysql mariadb zookeeper mongodb dynamodb mosquitto websockets rabbitmq
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # The programs of the released docs come from the history.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: echo "$REQUIRED_STORES" | xargs .ci/install-tools /opt/tools faults cron browser prometheus haproxy && echo /opt/tools/bin >>"$GITHUB_PATH"
      - if: matrix.part == 'arm'
        run: .ci/install-tools /opt/tools arm
      - run: python -m pip install tox
      - run: ${{ matrix.command }} ${{ matrix.part }}
        env:
          TEST_SEED: ${{ github.run_number }}

  platforms:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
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
      - run: python -m pip install tox && tox -e campaign -- --only platforms

  # Every other job uses the pinned versions, so this one shows what an upstream release would break.
  newest:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: python:3.11-bookworm
      options: --privileged --init
    env:
      REQUIRED_STORES: postgresql pgbouncer redis valkey etcd kubernetes consul mysql mariadb zookeeper mongodb dynamodb mosquitto websockets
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
      - run: python -m pip install tox && tox -e constraints && git --no-pager diff --unified=0
      - run: .ci/run
