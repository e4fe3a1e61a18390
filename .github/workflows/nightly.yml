name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: |
          names=$(.ci/run --list --all | grep -oE '^[a-z0-9-]+' | jq -cnR '[inputs]')
          echo "names=$names" >>"$GITHUB_OUTPUT"

  # GitHub ends a job after six hours, so each step of ".ci/run --all" gets its own. The long steps draw fresh seeds,
  # and plant every bug.
  step:
    name: ${{ matrix.name }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.list.outputs.names) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # The tests install Debian packages as root, use loop mounts and run containers of their own.
    container:
      image: golang:1.26-bookworm
      options: --privileged --init
      volumes: [/var/lib/containers]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests need the source and the manual of the previous release
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run "$STEP"
        env:
          STEP: ${{ matrix.name }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failures-${{ matrix.name }}
          path: failures
          if-no-files-found: ignore

  # This is not a step of .ci/run, because its result changes without a change of the tree.
  vulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          check-latest: true
      - run: make vulncheck
