# Pushing a tag such as v0.1.0 tests, builds and publishes a release. A manual run only tests and builds.
# See docs/contributing.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  sdist:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: python .ci/prepare_release.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_REF"
      - run: python -m pip install build twine && python -m build --sdist && twine check --strict dist/*
      - uses: actions/upload-artifact@v4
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
      - uses: actions/download-artifact@v4
        with:
          name: dist-sdist
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      # Building the wheels from the sdist proves that the sdist is complete.
      - run: python -m pip install cibuildwheel && cibuildwheel --output-dir dist tenure-*.tar.gz
      - uses: actions/upload-artifact@v4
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
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
