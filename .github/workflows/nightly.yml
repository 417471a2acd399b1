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
    env:
      # For the labs `builds`: the newest release that has an older state format than this commit.
      OLDER_RELEASE: 0ca3ef87
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      # The labs start their own instances of these servers. The runner has chromedriver, Go and systemd.
      - run: >-
          sudo apt-get update --quiet && sudo apt-get install --yes --quiet --no-install-recommends
          haproxy nginx libnginx-mod-stream prometheus qemu-system-x86 cpio dbus
      - run: |
          go install github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.3
          echo "$(go env GOPATH)/bin" >> "$GITHUB_PATH"
      - run: |
          git worktree add --detach "$RUNNER_TEMP/older" "$OLDER_RELEASE"
          cd "$RUNNER_TEMP/older"
          rustup toolchain install
          CARGO_INCREMENTAL=0 cargo build --workspace --locked --bin grayfin --bin grayfin-agent
      # Some labs install the packages.
      - run: .ci/hosted deploy/package
      # The last lines name the labs that need more than a runner has.
      - run: >-
          .ci/hosted "GRAYFIN_OLDER_BUILD=$RUNNER_TEMP/older/target/debug" "GRAYFIN_KERNEL=/boot/vmlinuz-$(uname -r)"
          cargo lab suite --allow-skipped
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: suite-logs
          path: target/debug/labs/*.log
  crashes:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # CI leaves out some of the places at which a host agent is killed or loses its power.
      - run: ".ci/hosted GRAYFIN_EVERY_DEATH=1 cargo test --workspace --locked --test it -- dying_twice power::"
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
