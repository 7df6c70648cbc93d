# Installs the package from wheels on real Linux, macOS and Windows machines, and runs the tests that `make test-macos`
# and `make test-windows` run on Linux. See docs/reference/platforms.md.
name: platforms

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: platforms-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.os }}, Python ${{ matrix.python }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, macos-15-intel, windows-latest]
        python: ["3.11", "3.14"]
    defaults:
      run:
        shell: bash
    steps:
      - name: Keep line endings as they are
        run: git config --global core.autocrlf false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Install the package from wheels alone
        run: |
          python -m pip wheel --no-deps --wheel-dir dist .
          python -m pip install --only-binary :all: dist/*.whl
      - name: Run the demo
        run: agi-dht demo
      - name: Install the test tools
        run: python -m pip install --require-hashes --no-deps -r requirements.lock
      - name: Run the README's programs and the everyday steps
        run: python -m pytest -n 0 --timeout 600 tests/core/dht/end_to_end/test_laptop*.py tests/core/dht/system
      - name: Run the quick tests
        run: python -m pytest -n auto -m "not heavy" @tests/quick.txt @tests/laptop.txt
      - name: Run the integrations
        run: |
          python -m pip install --only-binary :all: "$(echo dist/*.whl)[search,langgraph,langchain,joblib,optuna]"
          python -m pytest tests/frameworks/test_documented_integrations.py -k "LangGraph or LangChain or joblib or Optuna"
