# Builds and tests the wheels (see [tool.cibuildwheel] in pyproject.toml) and keeps them as artifacts of the run.
# Nothing is published: the name manyhands on PyPI belongs to another project.
name: wheels

on:
  push:
    tags: ["v*"]
  pull_request:
    paths:
      - .github/workflows/wheels.yml
      - hatch_build.py
      - pyproject.toml
      - src/manyhands/operators/native/**
      - tests/systems/installed_wheel.py
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    name: wheel for ${{ matrix.arch }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: pipx run cibuildwheel==4.4.0 --platform linux --archs ${{ matrix.arch }} --output-dir dist
      - uses: actions/upload-artifact@v6
        with:
          name: wheel-${{ matrix.arch }}
          path: dist/*.whl
          if-no-files-found: error

  sdist:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: pipx run build --sdist
      - uses: actions/upload-artifact@v6
        with:
          name: sdist
          path: dist/*.tar.gz
          if-no-files-found: error
