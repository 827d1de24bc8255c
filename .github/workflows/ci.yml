# Checked with actionlint, but never run on GitHub.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 2 * * 0"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  RUSTUP_TOOLCHAIN: "1.100.1" # Pinned, because a new clippy can add warnings.

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      # With micromamba, the scripts download RocksDB and a CPU build of PyTorch.
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/evershard
            ~/.cargo/bin/cargo-nextest
            ~/.cargo/registry
          key: test-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock') }}
      - run: .ci/run
      - run: make docs

  # The targets outside the gate, each as the manual gives it: it builds and installs what it needs.
  scheduled:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        target: [test-long, test-install, test-upgrade, test-buckets, test-frameworks, test-monitoring, test-versions]
        include:
          - target: drill
            as_root_with: debootstrap debian-archive-keyring
          - target: test-launchers
            as_root_with: iproute2
          - target: test-deploy
            as_root_with: debootstrap debian-archive-keyring systemd-container buildah crun
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # test-upgrade builds the previous release.
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update
      - if: ${{ !matrix.as_root_with }}
        run: make ${{ matrix.target }}
      - if: ${{ matrix.as_root_with }}
        run: |
          sudo apt-get install -y ${{ matrix.as_root_with }}
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make ${{ matrix.target }}

  # Needs a runner with a GPU, whose label is the repository's variable GPU_RUNNER.
  gpu:
    if: vars.GPU_RUNNER != '' && (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch')
    runs-on: ${{ vars.GPU_RUNNER }}
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: make test-gpu

  # Needs a runner with cgroup v1, whose label is the repository's variable KUBERNETES_RUNNER.
  kubernetes:
    if: vars.KUBERNETES_RUNNER != '' && (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch')
    runs-on: ${{ vars.KUBERNETES_RUNNER }}
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade starts from the last release.
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make test-kubernetes

  # Licences, sources and bans on every change. Advisories appear without a change, so they are checked weekly.
  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: deny
          create-args: cargo-deny=0.19
      - run: micromamba run -n deny cargo deny check bans licenses sources
      - if: github.event_name == 'schedule' || github.ref_type == 'tag'
        run: micromamba run -n deny cargo deny check advisories

  # The optimized build takes two hours on two cores, so it runs only weekly, on request and for a release.
  wheel:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
      # For the glibc 2.28 sysroot and LLVM's profile tool.
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/evershard
            ~/.cargo/registry
          key: wheel-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock') }}
      - name: Build the packages, and run the wheel in an empty environment
        run: make test-install ONLY="wheel sdist"
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  release:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [test, dependencies, wheel]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      TAG: ${{ github.ref_name }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
      - name: Check the packages against their checksums and the tag
        run: |
          sha256sum --check --strict SHA256SUMS
          ls "evershard-${TAG#v}"-*.whl "evershard-${TAG#v}"-*linux*.tar.gz
      - name: Attach them to the tag's release
        run: |
          gh release view "$TAG" > /dev/null ||
            gh release create "$TAG" --verify-tag --title "Evershard ${TAG#v}" --notes "See CHANGELOG.md."
          gh release upload "$TAG" --clobber evershard-* SHA256SUMS
