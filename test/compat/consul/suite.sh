#!/usr/bin/env bash
# Runs the tests of Consul's own client against kvd.
# usage: test/compat/consul/suite.sh [FLAG OF THE TEST BINARY]...
# left-out.tsv has the tests that are skipped, with the reasons.
set -euo pipefail
cd "$(dirname "$0")"
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

mkdir "$dir/bin" "$dir/run"
go build -trimpath -o "$dir/bin/" ./consul
go test -trimpath -vet=off -c -o "$dir/api.test" github.com/hashicorp/consul/api
go test -trimpath -vet=off -c -o "$dir/watch.test" github.com/hashicorp/consul/api/watch

echo "Skipped in github.com/hashicorp/consul/api:"
awk -F'\t' '{print "  " $1 ": " $2}' left-out.tsv
skip=$(awk -F'\t' '{printf "%s^%s$", sep, $1; sep = "|"}' left-out.tsv)
cd "$dir/run"
status=0
for suite in api watch; do
	PATH="$dir/bin:$PATH" TMPDIR="$dir" "$dir/$suite.test" -test.skip "$skip" -test.parallel 8 -test.timeout 20m "$@" || status=$?
done
exit $status
