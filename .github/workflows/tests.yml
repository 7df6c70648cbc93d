# Runs the static checks and all tests of the package, and builds the wheel.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # The upgrade tests take earlier releases from git.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make check PYTHON=python
      - run: make test PYTHON=python ALL=1 MUTANTS=few
      - run: python -m pip wheel --no-deps --wheel-dir dist/wheel .
      - uses: actions/upload-artifact@v4
        with:
          name: wheel
          path: dist/wheel
