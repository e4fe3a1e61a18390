package main

// kvctlBugs are bugs in how kvctl behaves in scripts, and in what it lists and imports.
var kvctlBugs = []bug{
	{"interrupt-misses-timeout", "Ctrl-C does not reach a job under timeout(1).",
		testRun{pkg: "cmd/kvctl/internal/cli", pattern: "^TestInterruptReachesOtherGroups$", wantMessage: "in signals"},
		[]edit{{"cmd/kvctl/internal/cli", `
			- j.tree.interruptBackground()
			+ if !BUG { j.tree.interruptBackground() }`}}},
	{"kvctl-ignores-scope", "The kvctl calls of a command under a lock write without its fence.",
		testRun{pkg: "cmd/kvctl", pattern: "^TestEveryWriteIsFenced$", wantMessage: "the command has changed"},
		[]edit{{"cmd/kvctl/internal/cli", `
			- cmd.SetContext(client.WithFences(cmd.Context(), fences...))
			+ if !BUG { cmd.SetContext(client.WithFences(cmd.Context(), fences...)) }`}}},
	{"waiter-exits-in-outage", "kvctl exits if it loses its session while it only waits for a lock.",
		testRun{pkg: "cmd/kvctl/internal/coordination", pattern: "^TestWaiterSurvivesOutage$", wantMessage: "session lost"},
		[]edit{{"cmd/kvctl/internal/coordination", `
			- if !requeue {
			+ if !requeue || BUG {`}}},
	{"outage-not-logged", "A wait that reaches no node stays silent.",
		testRun{pkg: "cmd/kvctl/internal/coordination", pattern: "^TestWaitsReportOutages$", wantMessage: "no node is reachable"},
		[]edit{{"client/internal/cluster", `
			- c.outageLog.RecordError(err)
			+ if !BUG { c.outageLog.RecordError(err) }`}}},
	{"timeout-misses-stdin", "--timeout does not end a kvctl whose input stalls.",
		testRun{pkg: "cmd/kvctl", pattern: "^TestBlockedInput$", wantMessage: "is still blocked"},
		[]edit{{"cmd/kvctl/internal/cli", `
			- timer := time.AfterFunc(a.Timeout, func() { a.endStreams(errStreamTimeout) })
			+ timer := time.AfterFunc(a.Timeout, func() { if !BUG { a.endStreams(errStreamTimeout) } })`}}},
	{"skipped-file-selects-role", "A credentials file that the SDK skips makes a backup use the host's role.",
		testRun{pkg: "internal/archive/s3", pattern: "^TestSkippedCredentials$", wantMessage: "HOST/env"},
		[]edit{{"internal/archive/s3", `
			- if s.usesHostRole() && s.profile.CredentialSource == "" {
			+ if s.usesHostRole() && s.profile.CredentialSource == "" && !BUG {`}}},
	{"import-ignores-ttl-column", "An import makes the keys of a file with a ttl column permanent.",
		testRun{pkg: "cmd/kvctl/internal/keyfile", pattern: "^TestExpiryColumns$", wantMessage: "got 0001"},
		[]edit{{"cmd/kvctl/internal/keyfile", `
			- if !expiryWordRE.MatchString(name) {
			+ if !expiryWordRE.MatchString(name) || (BUG && name == "ttl") {`}}},
	{"exact-grant-hides-prefix", "A listing omits a readable prefix if the user may also read the key of that name.",
		testRun{pkg: "client", pattern: "^TestReadableParts$", wantMessage: "got the keys"}, []edit{{"client", `
			- case s.covers(spans[last]):
			+ case s.covers(spans[last]) && !BUG:`}}},
	{"lost-quorum-unreported", "A wait that reaches a node but no leader stays silent.",
		testRun{pkg: "cmd/kvctl/internal/coordination", pattern: "^TestWaitsReportLostQuorum$"}, []edit{{"client/internal/cluster", `
			- r.cluster.outageLog.RecordNoLeader(sh.ID)
			+ if !BUG { r.cluster.outageLog.RecordNoLeader(sh.ID) }`}}},
}
