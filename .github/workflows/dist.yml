name: Packages

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          check-latest: true
      - name: Check that the tag matches the version in the source
        if: github.ref_type == 'tag'
        run: grep -Fx "const Version = \"${GITHUB_REF_NAME#v}\"" internal/release/release.go
      - run: make dist
      - uses: actions/upload-artifact@v4
        with:
          name: kvd
          path: dist/
          if-no-files-found: error
