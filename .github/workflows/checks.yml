name: checks
on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:
  # New advisories appear without a push.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        command: [make check, make test, .ci/deny check advisories]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup default 1.100 && rustup component add clippy rustfmt
      - run: ${{ matrix.command }}
