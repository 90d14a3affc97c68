# Every test. tests/check/test_workflows.py fails if a part, a shard or an environment is missing here.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6]
    uses: ./.github/workflows/run.yml
    with:
      arguments: >-
        --all source quick seeds contracts stories agents signals namespaces slurm browser frameworks modes
        --shard ${{ matrix.shard }}/6

  corpus:
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    uses: ./.github/workflows/run.yml
    with:
      arguments: --all corpus --shard ${{ matrix.shard }}/4

  # Each of these parts needs a large installation or most of the memory, so it gets its own runner.
  large:
    strategy:
      fail-fast: false
      matrix:
        part: [trainers, current_frameworks, install, kubernetes, size]
    uses: ./.github/workflows/run.yml
    with:
      arguments: --all ${{ matrix.part }}

  # The part "matrix". Its environments do not fit on the disk of one runner.
  versions:
    strategy:
      fail-fast: false
      matrix:
        environment: [oldest, pinned, conda, recent, python314, python315, newest]
    uses: ./.github/workflows/run.yml
    with:
      arguments: tests/e2e/packaging/test_matrix.py -k ${{ matrix.environment }}
