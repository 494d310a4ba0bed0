# docs/contributing/contributing.md describes the steps of .ci/run.
name: CI

on:
  push:
    branches: [main] # other branches run through their pull requests
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container:
      image: python:3.15-bookworm # .ci/run installs Debian's packages
      options: --init --privileged # tests kill processes that have children, and create namespaces
    env:
      WITH_RELEASE: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests take earlier releases from git
          persist-credentials: false
      - name: Let git read the checkout, which belongs to another user
        run: git config --system --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run
        timeout-minutes: 60
      - if: env.WITH_RELEASE == 'true'
        run: .ci/run release
        timeout-minutes: 180
      - if: ${{ env.WITH_RELEASE == 'true' && !cancelled() }}
        run: .ci/run laws 40
      - if: ${{ env.WITH_RELEASE == 'true' && !cancelled() }}
        run: .ci/run weekly
        timeout-minutes: 75

  readme:
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest]
        python: ["3.15", "3.x"] # the oldest, and the newest release
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          check-latest: true
      # `.ci/run` would fail the tests that are skipped because they need Linux or another program.
      - run: .ci/readme demo tests
