#!/usr/bin/env bash
# Runs a test binary as an ordinary user, with what a laptop may offer: only the loopback address 127.0.0.1, a temporary
# directory with a long path, and 1,024 open files. It requires root on Linux.
# usage: go test -exec "$PWD/scripts/unprivileged.sh" PACKAGE...
set -euo pipefail
if [ "$(id -u)" != 0 ]; then
	echo "scripts/unprivileged.sh requires root, to create a network namespace and change the user" >&2
	exit 2
fi

# Only root can read the directory in which Go has built the binary.
dir=$(mktemp -d /tmp/kvd-unprivileged.XXXXXX)
trap 'rm -rf "$dir"' EXIT
binary=$dir/${1##*/}
cp "$1" "$binary"
shift

# Linux allows four more bytes in the path of a socket than macOS, whose temporary directory has 49.
export HOME=$dir TMPDIR=$dir/as-long-as-that-of-macOS
mkdir "$TMPDIR"
chown -R 65534:65534 "$dir"

ulimit -n 1024
unshare --net sh -ec '
	ip link set lo up
	ip address del 127.0.0.1/8 dev lo
	ip address add 127.0.0.1/32 dev lo
	exec setpriv --reuid=65534 --regid=65534 --clear-groups "$@"' sh "$binary" "$@"
