#!/bin/sh
# Prints the GOFLAGS with which the Makefile, .ci/run and scripts/tools.sh build. They add to the user's own.
#
# -trimpath makes binaries independent of the build directory. The other two flags save a sixth of the compile time:
# only a debugger needs DWARF, and the compiler and the linker otherwise collect garbage often.
flags=$(go env GOFLAGS)
ours="-trimpath -gcflags=all=-dwarf=false '-toolexec=env GOGC=400 GOMEMLIMIT=1GiB'"
case $flags in
*"$ours"*) echo "$flags" ;;
*) echo "$ours $flags" ;;
esac
