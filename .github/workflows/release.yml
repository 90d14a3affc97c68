# Tests a tag, and builds the package and the site as artifacts. Publishes nothing; see RELEASING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  full:
    uses: ./.github/workflows/run.yml
    with:
      arguments: --full

  build:
    needs: full
    runs-on: ubuntu-24.04
    container: python:3.11-bookworm
    timeout-minutes: 30
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the package and the site
        run: .ci/build-release "$GITHUB_REF_NAME"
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
