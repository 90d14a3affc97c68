# Every test, in shards of less than an hour. Each night runs a seventh of the shards; a manual start runs all of them.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  choose:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      shards: ${{ steps.choose.outputs.shards }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: choose
        name: Choose the shards
        run: |
          night=()
          if [[ $GITHUB_EVENT_NAME == schedule ]]; then
              night=("$(($(date +%s) / 86400))")
          fi
          shards=$(python3 -m tests.check.shards "${night[@]}")
          echo "shards=$shards" >>"$GITHUB_OUTPUT"

  tests:
    needs: choose
    strategy:
      fail-fast: false
      matrix:
        arguments: ${{ fromJSON(needs.choose.outputs.shards) }}
    uses: ./.github/workflows/run.yml
    with:
      arguments: ${{ matrix.arguments }}
