# Runs both tiers of tests. CONTRIBUTING.md describes the tiers, and ci.yml explains the steps.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-all:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    env:
      PIP_NO_CACHE_DIR: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"

      # `make test-s3` installs MinIO with it.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none

      - name: Free disk space for torch's CUDA build
        run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet

      - name: Run all tests
        run: sudo --preserve-env=PIP_NO_CACHE_DIR env "PATH=$PATH" .ci/run test-all
