# Builds the wheels with `make wheels`, tests each on its own system, and attaches them to the release of a tag.
# A tag also has to pass all tests of earlier releases, of which .ci/run takes only a part.
# Nothing goes to PyPI: the name manyhands there belongs to another project.
name: wheels

on:
  push:
    tags: ["v*"]
  pull_request:
    paths:
      - .github/workflows/wheels.yml
      - hatch_build.py
      - pyproject.toml
      - src/**
      - tests/systems/**
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make wheels
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  test:
    name: ${{ matrix.tag }}
    needs: build
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { tag: manylinux_2_28_x86_64, runner: ubuntu-24.04 }
          - { tag: manylinux_2_28_aarch64, runner: ubuntu-24.04-arm }
          - { tag: win_amd64, runner: windows-2025 }
          - { tag: macosx_14_0_arm64, runner: macos-15 }
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - run: pip install -c constraints.txt --no-deps --index-url https://download.pytorch.org/whl/cpu torch
      - run: pip install -c constraints.txt -r tests/systems/requirements.txt dist/*-${{ matrix.tag }}.whl
      - run: python -m pytest --timeout=600 @tests/systems/wheel_tests.txt

  release:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - run: gh release view "$GITHUB_REF_NAME" || gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md."
      - run: gh release upload "$GITHUB_REF_NAME" dist/* --clobber
