name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  weekly:
    uses: ./.github/workflows/ci.yml
    with:
      parts: '["variants", "oldest", "neighbours", "upgraded", "wheels", "alerts"]'

  macos:
    runs-on: macos-latest  # Apple silicon.
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # The tests run earlier releases from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: bash .ci/test-commands
        env:
          PYTHON: python
