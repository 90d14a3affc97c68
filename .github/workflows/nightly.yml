# Cases that are drawn from a new seed each night.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/run.yml
    with:
      arguments: --soak 120
