#!/bin/sh
# Prints the commit of this checkout, followed by -dirty if it has changes. In a source archive, it prints nothing.
cd "$(dirname "$0")/.." || exit

# With --git-dir, git ignores a repository in which an archive was unpacked.
if commit=$(git --git-dir=.git rev-parse --verify HEAD 2>/dev/null); then
	[ -z "$(git --git-dir=.git --no-optional-locks status --porcelain)" ] || commit=$commit-dirty
	echo "$commit"
	exit
fi

# An image build has only HEAD and the refs (see .dockerignore), so it cannot detect changes.
[ -f .git/HEAD ] || exit 0
read -r first ref <.git/HEAD
if [ "$first" != ref: ]; then
	echo "$first"
elif [ -f ".git/$ref" ]; then
	cat ".git/$ref"
elif [ -f .git/packed-refs ]; then
	while read -r commit name; do
		[ "$name" != "$ref" ] || echo "$commit"
	done <.git/packed-refs
fi
