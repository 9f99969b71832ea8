name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      parts:
        type: string
        required: true

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        # Together, these parts are `.ci/run full`.
        part: ${{ fromJSON(inputs.parts || '["tests", "long-1", "long-2", "long-3", "versions"]') }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: buildpack-deps:bookworm  # Debian 12 with git and curl.
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # The tests run earlier releases from the history.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # Debian 12 has an older Python.
      - run: micromamba create -q -y -p /opt/python -c conda-forge "python=$(cat .python-version)"
      - run: echo /opt/python/bin >> "$GITHUB_PATH"
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: bash .ci/run ${{ matrix.part }}
