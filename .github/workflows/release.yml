# Pushing a tag such as v0.1.0 tests, builds and publishes a release. A manual run only tests and builds, and a
# pull request that changes the build tools only builds. See docs/internals/contributing.md.
name: Release

on:
  push:
    tags: ["v*"]
  pull_request:
    paths: [.ci/requirements.txt, .ci/prepare_release.py, .github/workflows/release.yml]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    if: github.event_name != 'pull_request'
    uses: ./.github/workflows/ci.yml

  sdist:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.11"
      - run: python .ci/prepare_release.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_REF"
      - run: python -m pip install --constraint .ci/requirements.txt build twine
      - run: python -m build --sdist --dependency-constraints-txt .ci/requirements.txt && twine check --strict dist/*
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: dist-sdist
          path: dist

  wheels:
    needs: sdist
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.machine }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist-sdist
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.11"
      - run: python -m pip install --constraint .ci/requirements.txt cibuildwheel
      # Building the wheels from the sdist proves that the sdist is complete.
      - run: cibuildwheel --output-dir dist tenure-*.tar.gz
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: dist-${{ matrix.machine }}
          path: dist

  publish:
    if: github.event_name == 'push'
    needs: [test, wheels]
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      # Trusted publishing: no token is stored.
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@v1.14.2
