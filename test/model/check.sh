#!/usr/bin/env bash
# Checks the models exhaustively with Spin, and then that each mutation violates the expected property.
set -euo pipefail

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cp "$(dirname "$0")"/*.pml "$dir"
cd "$dir"

status=0
check() { # MUTATION HANDOVER WANT: WANT is the violated property, or "safe"
	spin -DMUTATION="$1" -DHANDOVER="$2" -a "$model.pml"
	# Only the exhaustive searches take longer than compiling.
	"${CC:-gcc}" "$([ "$3" = safe ] && echo -O1 || echo -O0)" -w -DSAFETY -o pan pan.c
	./pan -n -m100000 -w22 >out

	local got
	got=$(sed -n 's/.*assertion violated \([A-Za-z]*\).*/\1/p' out)
	if grep -q 'errors: 0' out && ! grep -qiE 'too small|not completed' out; then
		got=safe
	fi

	printf '%-8s %-23s handover=%-5s %9s states: %s\n' "$model" "$1" "$2" "$(awk '/states, stored/ {print $1}' out)" "$got"
	if [ "$got" != "$3" ]; then
		echo "got \"$got\", want \"$3\":"
		cat out
		status=1
	fi
}

model=twophase
check None false safe
check None true safe

check FloorAborts false atomicity
check FloorAborts true oneOwner
check DecideInLaterTerm false atomicity
check EndUndecided false atomicity
check DecisionBeforeLiveness false atomicity
check ForgetEarly false atomicity
check PrepareAfterEnd false exactlyOnce
check CommitBelowPrepare false repeatableRead
check ReadIgnoresIntent false repeatableRead
check CloseInMemory false repeatableRead
check HandoverIgnoresIntent true writtenByOwner
check PrepareIgnoresOwner true writtenByOwner

model=reads
check None true safe
check SinceRevision true linearizable
check MarkDuringRound true linearizable
check MarkIgnoresIntent true linearizable
check OnlyEarlierIntents true linearizable
check NoProof true linearizable
check TenureIgnored true linearizable
check NoClose true repeatableRead
exit $status
