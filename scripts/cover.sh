#!/usr/bin/env bash
# Prints the statement coverage of "make test" and "make test-all" by package, and writes both profiles to bin/cover for
# "go tool cover". It includes the kvd and kvctl processes that tests start, unless they are killed. Generated code and
# test/ are not counted.
set -euo pipefail
cd "$(dirname "$0")/.."

out=$PWD/bin/cover
rm -rf "$out"
mkdir -p "$out/test" "$out/test-heavy"
COVER_PACKAGES=$(go list ./... | grep -Ev '/kvd/test/|/proto/[a-z]*pb$' | paste -sd, -)
export COVER_PACKAGES

status=0
for tier in test test-heavy; do
	export COVER_DIR=$out/$tier
	# Go appends the whole package list to each result line, and warns about each package that a tier does not import.
	make --silent "$tier" TEST_ARGS="-count=1 -coverpkg=$COVER_PACKAGES -args -test.gocoverdir=$COVER_DIR" 2>&1 |
		sed -e $'s/\tcoverage: .*//' -e '/^warning: no packages being tested/d' || status=$?
done
go tool covdata textfmt -i "$out/test" -o "$out/test.out"
go tool covdata textfmt -i "$out/test,$out/test-heavy" -o "$out/test-all.out"

# Each line of a profile has a block of code, its number of statements, and whether it ran.
awk -v module="$(go list -m)/" '
	FNR == 1 { profile++; next }
	{
		pkg = substr($1, length(module) + 1)
		sub(/\/[^\/]*$/, "", pkg)
		if (!seen[$1]++) { statements[pkg] += $2; statements["total"] += $2 }
		if ($3 > 0 && !ran[profile, $1]++) { covered[profile, pkg] += $2; covered[profile, "total"] += $2 }
	}
	function row(pkg) {
		return sprintf("%-40s %10d %7.1f%% %7.1f%%", pkg, statements[pkg],
			100 * covered[1, pkg] / statements[pkg], 100 * covered[2, pkg] / statements[pkg])
	}
	END {
		printf "\n%-40s %10s %8s %8s\n", "package", "statements", "test", "test-all"
		fflush()
		for (pkg in statements) if (pkg != "total" && statements[pkg] > 0) print row(pkg) | "sort"
		close("sort")
		print row("total")
	}' "$out/test.out" "$out/test-all.out"
exit "$status"
