# Tests a tag, and builds the package and the site as artifacts. Publishes nothing; see RELEASING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/run.yml
    with:
      arguments: --release

  build:
    needs: tests
    runs-on: ubuntu-24.04
    container: python:3.11-bookworm
    timeout-minutes: 30
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      LMRES_TESTS_STATE: /tmp/check
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v6
        with:
          name: results
          path: /tmp/check
      - name: Build the package and the site
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .ci/build-release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v6
        with:
          name: package
          path: dist/
          if-no-files-found: error
      - uses: actions/upload-artifact@v6
        with:
          name: site
          path: site/
          if-no-files-found: error
