package main

// opsBugs make an operator's command or configuration do something other than it reports.
var opsBugs = []bug{
	{"s3-missing-profile", "A misspelled AWS profile is replaced by the host's role.",
		testRun{pkg: "client/archive/s3", pattern: "^TestBadSettings$", wantMessage: "HOST"}, []edit{{"client/archive/s3", `
			- if !inConfig && !inCredentials && p.name != defaultProfile {
			+ if !inConfig && !inCredentials && p.name != defaultProfile && !BUG {`}}},
	{"s3-unsigned-request", "A source without credentials leads to unsigned requests.",
		testRun{pkg: "client/archive/s3", pattern: "^TestProfileBreaks$", wantMessage: "unsigned"}, []edit{{"client/archive/s3", `
			- if err == nil && (value.AccessKeyID == "" || value.SecretAccessKey == "") {
			+ if err == nil && (value.AccessKeyID == "" || value.SecretAccessKey == "") && !BUG {`}}},
	{"debug-zip-wrong-node", "A debug archive has one node's files under another node's name.",
		testRun{pkg: "cmd/kvctl/internal/cluster", pattern: "^TestNodePagesComeFromTheirNode$"}, []edit{{"cmd/kvctl/internal/cluster", `
			- case cmp.Or(sender, n.ID) != n.ID:
			+ case cmp.Or(sender, n.ID) != n.ID && !BUG:`}}},
	{"debug-zip-prefixes", "A debug archive has key prefixes in its metrics.",
		testRun{pkg: "cmd/kvctl/internal/cluster", pattern: "^TestNodePagesHideKeys$"}, []edit{{"cmd/kvctl/internal/cluster", `
			  func hidePrefixLabels(metrics []byte) []byte {
			+ if BUG { return metrics }`}}},
	{"finish-without-upgrade", "An upgrade is reported as finalized although no node was upgraded.",
		testRun{pkg: "cmd/kvctl/internal/cluster", pattern: "^TestFinishWithOldNode$"}, []edit{{"cmd/kvctl/internal/cluster", `
			- if reached <= before.FeatureLevel {
			+ if reached <= before.FeatureLevel && !BUG {`}}},
	{"update-unavailable-pods", "The chart's hook allows an update while Kubernetes counts several pods as unavailable.",
		testRun{pkg: "cmd/kvctl/internal/cluster", pattern: "^TestPrepareAwaitsAvailablePods$"}, []edit{{"cmd/kvctl/internal/cluster", `
			- if time.Since(readySince) < readyFor {
			+ if time.Since(readySince) < readyFor && !BUG {`}}},
}
