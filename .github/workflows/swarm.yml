name: Swarm

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  swarm:
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    # Power loss is simulated on loop mounts.
    container:
      image: golang:1.26-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make swarm SHORT=
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failures
          path: failures
