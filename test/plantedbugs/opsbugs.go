package main

// opsBugs make an operator's command or configuration do something other than it reports.
var opsBugs = []bug{
	{"s3-missing-profile", "A misspelled AWS profile is replaced by the host's role.",
		testRun{pkg: "internal/archive/s3", pattern: "^TestBadSettings$", wantMessage: "HOST"}, []edit{{"internal/archive/s3", `
			- case s.env.SharedConfigProfile != "" && s.profile.Profile == "":
			+ case s.env.SharedConfigProfile != "" && s.profile.Profile == "" && !BUG:`}}},
	{"s3-unsigned-request", "A source without credentials leads to unsigned requests.",
		testRun{pkg: "internal/archive/s3", pattern: "^TestCredentialsEndpointFails$/is_missing", wantMessage: "unsigned"}, []edit{{"internal/archive/s3", `
			- case id.source == instanceSource && !id.hasRole:
			+ case (id.source == instanceSource || BUG) && !id.hasRole:`}}},
	{"s3-emptied-profile", "A profile that is emptied during a backup is replaced by the host's role.",
		testRun{pkg: "internal/archive/s3", pattern: "^TestProfileBreaks$", wantMessage: "HOST"}, []edit{{"internal/archive/s3", `
			- if edited.source() != id.source {
			+ if edited.source() != id.source && !BUG {`}}},
	{"stalled-backup-evicted", "Nightly backups displace a stalled continuous backup from monitoring.",
		testRun{pkg: "shard/meta", pattern: "^TestSupersededArchive$"}, []edit{{"shard/meta", `
			- oneOff := !n.Follows && kvdpb.IsBackupNote(n.Archive)
			+ oneOff := (!n.Follows || BUG) && kvdpb.IsBackupNote(n.Archive)`}}},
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
	{"health-without-samples", "check health misses the findings that are based on metrics.",
		testRun{pkg: "cmd/kvctl/internal/cluster", pattern: "^TestHealthPrintsFindings$"}, []edit{{"cmd/kvctl/internal/cluster", `
			- state.ReadDetails(detailsCtx, c.Admin(), quorumTimeout)
			+ if !BUG { state.ReadDetails(detailsCtx, c.Admin(), quorumTimeout) }`}}},
	{"alert-without-finding", "An alert has no finding.",
		testRun{pkg: "server/gateway/web/diagnostics", pattern: "^TestFindingsMatchAlertingRules$"}, []edit{{"server/gateway/web/diagnostics", `
			- if find == nil {
			+ if find == nil || (BUG && alert.Name == "KvdCPUStarved") {`}}},
	{"warning-per-node", "A warning is repeated for each node that reports it.",
		testRun{pkg: "server/gateway/web/diagnostics", pattern: "^TestRepeatedWarnings$"}, []edit{{"server/gateway/web/diagnostics", `
			- if g.nodesByText[text] == nil {
			+ if g.nodesByText[text] == nil || BUG {`}}},
	{"node-chart-of-cluster", "The charts of a node show the whole cluster's requests.",
		testRun{pkg: "server/gateway/web/diagnostics", pattern: "^TestSummaryOfOneNode$"}, []edit{{"server/gateway/web/diagnostics", `
			- out := summarize(nodes, node)
			+ out := summarize(nodes, node)
			+ if BUG { out = summarize(nodes, nodes) }`}}},
	{"new-token-expiring", "A short-lived token is reported as expiring from its creation.",
		testRun{pkg: "shard/access", pattern: "^TestExpiringTokens$"}, []edit{{"shard/access", `
			- if remainingMs < lifetimeMs/3 {
			+ if remainingMs < lifetimeMs/3 || BUG {`}}},
	{"outdated-node-rejects-token", "A node rejects a new token although it knows that its permissions are outdated.",
		testRun{pkg: "test/integration/sim", pattern: "^TestNewTokenOnRestartedNode$", wantMessage: "is unknown"}, []edit{{"server/internal/authz", `
			- if isRejected {
			+ if isRejected && !BUG {`}}},
	{"finding-names-token", "A finding names a token and its user to a caller who may not list tokens.",
		testRun{pkg: "test/integration/sim", pattern: "^TestExpiringTokenIsAFinding$"}, []edit{{"server/internal/grpcapi", `
			- isAdmin := authEnabled && caller.HasClusterGrant(kvdpb.Grant_KIND_ADMIN)
			+ isAdmin := authEnabled && (BUG || caller.HasClusterGrant(kvdpb.Grant_KIND_ADMIN))`}}},
	{"finding-names-token-without-auth", "A finding names a token and its user while authentication is disabled.",
		testRun{pkg: "test/integration/sim", pattern: "^TestExpiringTokenIsAFinding$"}, []edit{{"server/internal/grpcapi", `
			- authEnabled := s.shardNode.KnownAccess().AuthMode() == kvdpb.AccessState_RIGHTS_ON
			+ authEnabled := s.shardNode.KnownAccess().AuthMode() == kvdpb.AccessState_RIGHTS_ON || BUG`}}},
	{"finding-names-lease-user", "A finding tells a viewer which user has reached a lease limit.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLeaseFindingHidesUser$"}, []edit{{"server/internal/grpcapi", `
			- if !nameUsers {
			+ if !nameUsers && !BUG {`}}},
	{"level-from-cached-map", "A client rejects a new feature because its map predates the end of the upgrade.",
		testRun{pkg: "test/integration/sim", pattern: "^TestNewLevelReachesIdleClients$"}, []edit{{"client", `
			- _, fetchErr := c.cluster.GetNewestMap(fetchCtx)
			+ if BUG { return false, nil }; _, fetchErr := c.cluster.GetNewestMap(fetchCtx)`}}},
	{"finish-before-nodes", "An upgrade is reported as finalized while a node still uses the old feature level.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFinishUpgradeWaitsForNodes$"}, []edit{{"client", `
			- req := &kvdpb.GetMapRequest{Header: c.Header(0), Newest: true, OnlyLeaders: true}
			+ req := &kvdpb.GetMapRequest{Header: c.Header(0), Newest: !BUG, OnlyLeaders: true}`}}},
	{"log-disk-unwatched", "A node accepts new data until the disk of its log is full, and then exits.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLogDiskNearlyFull$"}, []edit{{"shard", `
			- if logHeadroom < 0 && notice.level < diskFull {
			+ if logHeadroom < 0 && notice.level < diskFull && !BUG {`}}},
	{"log-disk-overrun", "A follower keeps writing entries to a nearly full log disk, until it exits.",
		testRun{pkg: "test/integration/sim", pattern: "^TestOneLogDiskNearlyFull$"}, []edit{{"shard", `
			- if lacksSpace(d.dir, logBytes+growth) || lacksSpace(d.logDir, logBytes) {
			+ if lacksSpace(d.dir, logBytes+growth) || !BUG && lacksSpace(d.logDir, logBytes) {`}}},
	{"log-outgrows-disk", "A log retains more than its own small disk holds, so the node rejects new data forever.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSmallLogDisk$"}, []edit{{"shard", `
			- if _, logTotal, known := vfs.Space(cfg.FS, filepath.Join(cfg.Dir, raftlog.NodeLogDir)); known {
			+ if _, logTotal, known := vfs.Space(cfg.FS, filepath.Join(cfg.Dir, raftlog.NodeLogDir)); known && !BUG {`}}},
	{"ephemeral-data-kept", "Each test of an application leaves the data of its kvd dev behind.",
		testRun{pkg: "cmd/kvd", pattern: "^TestDevEphemeral$", wantMessage: "none left"}, []edit{{"cmd/kvd", `
			- defer os.RemoveAll(dir) //nolint:errcheck
			+ if !BUG { defer os.RemoveAll(dir) }`}}},
}
