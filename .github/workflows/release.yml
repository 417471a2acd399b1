name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  ci:
    uses: ./.github/workflows/ci.yml
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v6
        with:
          name: packages
          if-no-files-found: error
          path: |
            target/package/grayfin*.*
            target/package/SHA256SUMS
  # The only job that may write, and it runs no code of a dependency.
  publish:
    needs: [ci, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: packages
      - run: sha256sum --check SHA256SUMS
      - run: >-
          gh release create "$GITHUB_REF_NAME" grayfin*.* SHA256SUMS --repo "$GITHUB_REPOSITORY" --verify-tag
          --notes "[Changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)"
        env:
          GH_TOKEN: ${{ github.token }}
