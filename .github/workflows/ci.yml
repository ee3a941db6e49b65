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

env:
  # A newer Clippy has new lints, and a warning fails the run.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Root has its own home, so that tests do not write into the runner's. Rust stays in the runner's.
      - run: sudo --set-home env "PATH=$PATH" "RUSTUP_HOME=$(rustup show home)" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" CI=true .ci/run

  # `.ci/run` uses the stand-in. This job runs the container tests on Kong's own image.
  kong-image:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      KONG_IMAGE: kong:3.9.1
      BASE: debian:bookworm-slim
      BINARY: target/x86_64-unknown-linux-gnu/kctl
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      # The executable runs in images with an older C library than the runner's, so build it as for a release.
      - run: deploy/package --arch amd64
      - run: docker pull "$BASE"
      - run: tests/scripts/compose kong
      - run: tests/scripts/image "$KONG_IMAGE"
