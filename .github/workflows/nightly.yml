name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  extended:
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false # one run shows all failures
      matrix:
        stage: [docker, fuzz, neighbours, more-seeds, halts, browser, site, patches, more-slow, oracle, bench]
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: debian:12 # .ci/run installs Python 3.14
      options: --privileged --init # the tests mount FUSE file systems, create network namespaces, and start a Docker engine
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
      - uses: actions/setup-node@v6
        with:
          node-version-file: .node-version
      - run: bash .ci/run ${{ matrix.stage }}
