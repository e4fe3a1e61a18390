#!/usr/bin/env bash
# Runs etcd's own tests of its API (tests/common) against kvd.
# usage: test/compat/etcd/common/suite.sh [FLAG OF THE TEST BINARY]...
# left-out.tsv has the tests that are skipped, with the reasons.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

cd "$here"
mkdir "$dir/bin" "$dir/common"
go build -C ../../../.. -trimpath -o "$dir/bin/kvd" ./cmd/kvd
go build -trimpath -o "$dir/bin/" ./etcd
go build -trimpath -o "$dir/bin/etcdctl" go.etcd.io/etcd/etcdctl/v3
go test -trimpath -vet=off -tags e2e -c -o "$dir/suite" go.etcd.io/etcd/tests/v3/common

echo "Skipped in go.etcd.io/etcd/tests/v3/common:"
awk -F'\t' '{print "  " $1 ": " $2}' left-out.tsv
skip=$(awk -F'\t' '{gsub("/", "$/^", $1); printf "%s^%s$", sep, $1; sep = "|"}' left-out.tsv)
cd "$dir/common"
# The tests can run with several kinds of clusters. Use only the one without TLS.
E2E_TEST_MINIMAL=true "$dir/suite" -bin-dir "$dir/bin" \
	-test.run '.*/^(NoTLS|[^P].*)$' -test.skip "$skip" -test.timeout 20m "$@"
