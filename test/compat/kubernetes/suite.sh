#!/usr/bin/env bash
# Runs Kubernetes' own storage tests with kvd instead of etcd.
# usage: test/compat/kubernetes/suite.sh [PACKAGE] [FLAG OF THE TEST BINARY]...
#   PACKAGE   below k8s.io/apiserver/pkg/storage: etcd3 (the default) or cacher
# The tests are those of the k8s.io/apiserver version in go.mod. left-out.tsv lists the tests that are skipped, and why.
# counted.tsv lists the tests that expect each write to raise the revision by 1: they run with translated revisions.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
package=etcd3
if [[ $# -gt 0 && $1 != -* ]]; then package=$1; shift; fi
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

# names LIST BEGIN END SLASH prints a regular expression that matches the package's tests in LIST.
names() {
	awk -F'\t' -v p="$package" -v begin="$2" -v end="$3" -v slash="$4" \
		'$1 == p {gsub("/", slash, $2); printf "%s%s%s%s", sep, begin, $2, end; sep = "|"}' "$here/$1"
}

cd "$here"
go build -C ../../.. -trimpath -o "$dir/kvd" ./cmd/kvd
go mod download k8s.io/apiserver
cp -r --no-preserve=mode "$(go list -m -f '{{.Dir}}' k8s.io/apiserver)" "$dir/apiserver"
cp testdata/testserver/*.go "$dir/apiserver/pkg/storage/etcd3/testserver/"
cd "$dir/apiserver"
go mod edit -replace "go.etcd.io/etcd/server/v3=$here/testdata/embed"
go test -mod=mod -trimpath -vet=off -c -o "$dir/suite" "./pkg/storage/$package"

echo "Skipped in k8s.io/apiserver/pkg/storage/$package:"
awk -F'\t' -v p="$package" '$1 == p {print "  " $2 ": " $3; n++} END {if (!n) print "  nothing"}' "$here/left-out.tsv"
cd "pkg/storage/$package"
SUITE_KVD="$dir/kvd" SUITE_COUNTED=$(names counted.tsv '^' '(/|$)' /) \
	"$dir/suite" -test.skip "$(names left-out.tsv '^' '$' '$/^')" -test.timeout 30m "$@"
