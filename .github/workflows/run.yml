# One call of .ci/run. The other workflows use this for all their test jobs.
name: Run tests

on:
  workflow_call:
    inputs:
      arguments:
        description: Arguments of .ci/run, separated by spaces
        type: string
        default: ""
      timeout-minutes:
        description: Time limit of the job. Hosted runners allow at most 360 minutes
        type: number
        default: 360

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.timeout-minutes }}
    container:
      # .ci/run needs root and Debian's packages. The tests create namespaces and mounts (--privileged), wait for
      # orphaned processes to be reaped (--init), and listen on ::1.
      image: python:3.11-bookworm
      options: --privileged --init --shm-size=4g --sysctl net.ipv6.conf.all.disable_ipv6=0
    env:
      # The CPU build of torch saves about 5 GB of disk space per environment. uv must search both indexes, as pip does.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      UV_INDEX_STRATEGY: unsafe-best-match
      LMRES_TESTS_STATE: /tmp/check
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Run the tests
        shell: bash
        env:
          ARGUMENTS: ${{ inputs.arguments }}
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          read -ra arguments <<<"$ARGUMENTS"
          .ci/run "${arguments[@]}"
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: results
          path: /tmp/check/results
