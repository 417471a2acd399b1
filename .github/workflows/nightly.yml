name: nightly
on:
  schedule:
    - cron: "17 18 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  ci:
    uses: ./.github/workflows/ci.yml
  suite:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The labs `load_balancers` start their own instances.
      - run: sudo apt-get update --quiet && sudo apt-get install --yes --quiet --no-install-recommends haproxy nginx libnginx-mod-stream
      # Some labs install the packages.
      - run: .ci/hosted deploy/package
      # The last lines name the labs that need more than a runner has.
      - run: .ci/hosted cargo lab suite --allow-skipped
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: suite-logs
          path: target/debug/labs/*.log
  doc:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: cargo doc --workspace --no-deps --locked
  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: cargo +stable install --locked cargo-deny
      - run: cargo deny check
