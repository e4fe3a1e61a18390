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
      - name: Package the Helm chart
        run: |
          scripts/tools.sh helm
          .tools/helm package deploy/helm/kvd --destination dist
      - name: Build the image, for "docker load"
        shell: bash
        run: |
          version=$(sed -n 's/^appVersion: //p' deploy/helm/kvd/Chart.yaml)
          docker build --file deploy/Containerfile --tag "kvd:$version" .
          docker save "kvd:$version" | gzip >"dist/kvd-image-$version-linux-amd64.tar.gz"
      - name: Add their checksums
        working-directory: dist
        run: sha256sum kvd-*.tgz kvd-image-* >>SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: kvd
          path: dist/
          if-no-files-found: error

  # Artifacts expire, so a tag also gets a draft release.
  release:
    if: github.ref_type == 'tag'
    needs: dist
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: kvd
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --draft --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}
