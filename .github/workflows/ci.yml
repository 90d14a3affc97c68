# The default check, for each change.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  default:
    uses: ./.github/workflows/run.yml
    with:
      timeout-minutes: 30
