#!/usr/bin/env bash
# Runs the short tests with the race detector, for "make race". A failed part does not stop the others.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/steps.sh

# The detector multiplies memory use. GOGC therefore overrides the tests' high setting, and only two packages run at a time.
export CGO_ENABLED=1 GOGC=100
race=(go test -race -p 2 -short -timeout "$TEST_TIMEOUT")

# The first pattern has the packages without concurrency of their own, and the second those that get their own part.
packages=$(go list -f '{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}} {{.TestImports}} {{.XTestImports}}{{end}}' ./... |
	grep -Ev '^[^ ]*/(e2e/process|test/arch|plantedbugs|harness/check|integration/alerts|shard/planner)' |
	grep -Ev '^[^ ]*/(e2e/faults|integration/sim) ')
real_time=$(awk '!/testing\/synctest/ {print $1}' <<<"$packages")
virtual_time=$(awk '/testing\/synctest/ {print $1}' <<<"$packages")

# The detector needs several GiB for the goroutines of this test and does not return them, so it gets its own process.
many_goroutines='^TestMoreWaitersThanStreams$'

# Of the simulator's tests, only the swarm and the smoke tests run. The others would take hours, and reach little further code.
simulator_tests="^(TestFaults|$(awk '$1 == "test/integration/sim" {for (i = 2; i <= NF; i++) print $i}' test/smoke.txt | paste -sd'|' -))$"

step real-time "${race[@]}" $real_time
# The detector slows the clients of the fault tests, so these run two at a time, and alongside no other package.
step processes "${race[@]}" -parallel 2 ./test/e2e/faults
# Tests in virtual time use one CPU: the timers of a bubble share one race detector context (runtime.timer.unlockAndRun,
# Go 1.26), and running two concurrently crashes it.
step virtual-time "${race[@]}" -cpu 1 -skip "$many_goroutines" $virtual_time
step many-goroutines "${race[@]}" -cpu 1 -run "$many_goroutines" ./test/integration/client
step simulator "${race[@]}" -cpu 1 -run "$simulator_tests" ./test/integration/sim
finish
