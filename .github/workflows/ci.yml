name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: Quick tests on ${{ matrix.system }}
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      # With CI=true, a missing program fails its tests. The Linux image has all except etcd.
      - if: runner.os == 'Linux'
        run: |
          sudo apt-get update && sudo apt-get install --yes etcd-server etcd-client
          make test PYTHON=python
      # The macOS image has neither Chromium nor etcd on the PATH, so their tests are skipped.
      - if: runner.os == 'macOS'
        run: CI=false make test PYTHON=python

  merge:
    name: Checks for a merge
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      # Root installs the programs that tests need, and creates their network namespaces.
      - run: |
          sudo git config --system --add safe.directory "$PWD"
          sudo env "PATH=$PATH:$CONDA/condabin" .ci/run

  weekly:
    name: Searches and deployments
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: |
          sudo git config --system --add safe.directory "$PWD"
          sudo env "PATH=$PATH:$CONDA/condabin" bash -c 'source .ci/prepare && make weekly'

  django:
    name: Django 6
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: PATH="$PATH:$CONDA/condabin" make django

  # The extra "http" caps uvicorn, and with it the application's server. This shows when to raise the cap.
  uvicorn:
    name: Newest uvicorn
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: |
          sudo apt-get update && sudo apt-get install --yes etcd-server etcd-client
          make .venv/installed-test
          .venv/bin/python -m pip install --upgrade uvicorn
          make test
