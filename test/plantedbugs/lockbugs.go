package main

// lockBugs are bugs in the commands that hold a lock, in HTTP locks, and in idempotency keys.
var lockBugs = []bug{
	{"job-outlives-lock", "After a signal, kvctl releases its lock while the children of its command still run.",
		jobSignalTest, []edit{{"cmd/kvctl/internal/cli", `
			- if j.wasSignaled(err) {
			+ if j.wasSignaled(err) && !BUG {`}}},
	{"job-orphans-lost", "kvctl loses track of a process whose parent has exited.",
		jobSignalTest, []edit{{"cmd/kvctl/internal/cli", `
			- setSubreaper(1)
			+ if !BUG { setSubreaper(1) }`}}},
}

var jobSignalTest = testRun{pkg: "cmd/kvctl/internal/cli", pattern: "^TestSignalWaitsForDescendants$", wantMessage: "released while the worker"}
