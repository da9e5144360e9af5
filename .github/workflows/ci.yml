# Runs the stages of .ci/run as parallel jobs. CONTRIBUTING.md describes the setup.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, types, docs, test-dist, test, test-slow, test-integration, test-hosts, test-slurm, demo, test-cuda, test-frameworks]
    env:
      # By default, pip installs torch's CUDA build, which only test-cuda needs. If this repository variable names an
      # index with the CPU builds, pip prefers them. pip ignores the setting if it is empty.
      PIP_EXTRA_INDEX_URL: ${{ matrix.stage != 'test-cuda' && vars.TORCH_CPU_INDEX_URL || '' }}
      # A cache would keep a second copy of each package on the small disk.
      PIP_NO_CACHE_DIR: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"

      # A runner has only 14 GB of guaranteed disk space. The CUDA build takes 6 GB, and its downloads take more.
      - name: Free disk space for torch's CUDA build
        if: env.PIP_EXTRA_INDEX_URL == ''
        run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet

      # Without root, pytest would skip all of test-hosts, and the tests that mount a file system or change the user.
      # sudo replaces PATH, so `env` restores the PATH that contains the selected Python.
      - name: Run the stage
        env:
          STAGE: ${{ matrix.stage }}
        run: sudo --preserve-env=PIP_EXTRA_INDEX_URL,PIP_NO_CACHE_DIR env "PATH=$PATH" .ci/run "$STAGE"
