name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false # one run shows all failures
      matrix:
        stage: [check, audit, stories, celery, simulate, quick, slow]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: debian:12 # .ci/run installs Python 3.14 and 3.15
      options: --privileged --init # the tests mount FUSE file systems, create network namespaces, and kill process trees
    env:
      LANG: C.UTF-8
    steps:
      - name: Install what a minimal image lacks
        run: |
          apt-get update -q
          apt-get install -y -q --no-install-recommends ca-certificates curl gcc git iproute2 libc6-dev openssl procps
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - run: bash .ci/run ${{ matrix.stage }}
