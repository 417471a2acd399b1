name: trial
# Only by hand: whoever starts it states that the vendor allows it.
on:
  workflow_dispatch:
    inputs:
      old_url:
        description: Download address of the older DolphinDB package (Linux, x86-64)
        type: string
        required: true
      new_url:
        description: That of the newer one. For a rollback, only the fourth number may differ
        type: string
        required: true
      vendor_allows:
        description: The vendor has allowed this run on GitHub, and its log and report. The evaluation agreement in the package alone seems not to
        type: boolean
        required: true
        default: false
permissions:
  contents: read
jobs:
  trial:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # Inputs reach the shell only as variables, so they stay text.
      - run: .ci/hosted .ci/trial "$OLD_URL" "$NEW_URL" "$VENDOR_ALLOWS"
        env:
          OLD_URL: ${{ inputs.old_url }}
          NEW_URL: ${{ inputs.new_url }}
          VENDOR_ALLOWS: ${{ inputs.vendor_allows }}
      - if: always()
        uses: actions/upload-artifact@v6
        with:
          name: trial-report
          path: grayfin-trial.json
