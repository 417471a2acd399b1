name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read
jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/hosted .ci/run
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: ci-logs
          path: target/debug/labs/*.log
