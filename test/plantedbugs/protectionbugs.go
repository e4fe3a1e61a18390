package main

// protectionBugs let a node serve with less protection than its operator can expect.
var protectionBugs = []bug{
	{"open-single-node", "A single node bootstraps an unprotected cluster that other hosts can reach.",
		testRun{pkg: "server", pattern: "^TestExposedClusterNeedsTLSAndUsers$"}, []edit{{"shard", `
			- if cfg.BootstrapVeto != nil {
			+ if cfg.BootstrapVeto != nil && !BUG {`}}},
	{"open-bootstrap", "Several nodes bootstrap an unprotected cluster that other hosts can reach.",
		testRun{pkg: "test/integration/sim", pattern: "^TestUnprotectedBootstrap$"}, []edit{{"shard", `
			- if j.bootstrapVeto != nil && next.action != actionJoinCluster {
			+ if j.bootstrapVeto != nil && next.action != actionJoinCluster && !BUG {`}}},
	{"veto-stops-rebuild", "A node that is rebuilt without initial users exits while the others are unreachable.",
		testRun{pkg: "test/integration/sim", pattern: "^TestUnprotectedBootstrap$"}, []edit{{"shard", `
			- if next.action == actionWait && slices.ContainsFunc(others, mayHaveCluster) {
			+ if next.action == actionWait && slices.ContainsFunc(others, mayHaveCluster) && !BUG {`}}},
	{"tls-without-users", "TLS alone counts as protection, although it requires no credentials.",
		testRun{pkg: "server", pattern: "^TestExposedClusterNeedsTLSAndUsers$"}, []edit{{"server", `
			- return access.Initial{}, n.checkNewCluster(), nil
			+ if BUG { return users, nil, nil }
			+ return access.Initial{}, n.checkNewCluster(), nil`}}},
	{"exposed-later", "A cluster without authentication restarts on an address that other hosts can reach.",
		testRun{pkg: "server", pattern: "^TestExposedLater$", wantMessage: "the node has started"}, []edit{{"server", `
			- return n.checkOpenAccess(rules)
			+ if BUG { return nil }
			+ return n.checkOpenAccess(rules)`}}},
	{"initial-users-ignored", "A node with initial users serves an open cluster.",
		testRun{pkg: "server", pattern: "^TestRestartKeepsProtection$"}, []edit{{"server", `
			- if n.cfg.InitialUsers != "" && rules.AuthMode() != kvdpb.AccessState_RIGHTS_ON {
			+ if n.cfg.InitialUsers != "" && rules.AuthMode() != kvdpb.AccessState_RIGHTS_ON && !BUG {`}}},
	{"required-tls-ignored", "A node without certificates serves plaintext in a cluster that requires TLS.",
		testRun{pkg: "server", pattern: "^TestRestartKeepsProtection$"}, []edit{{"server", `
			- if n.certificates == nil && rules.TLS() == kvdpb.AccessState_TLS_REQUIRE {
			+ if n.certificates == nil && rules.TLS() == kvdpb.AccessState_TLS_REQUIRE && !BUG {`}}},
	{"empty-security-variable", "An empty variable turns off TLS or authentication.",
		testRun{pkg: "cmd/kvd", pattern: "^TestEmptySecuritySettings$"}, []edit{{"cmd/kvd", `
			- case known && value == "" && slices.Contains(optionalVariables, name):
			+ case known && value == "" && (BUG || slices.Contains(optionalVariables, name)):`}}},
	{"audit-log-ignored", "A node starts although it cannot open its audit log.",
		testRun{pkg: "cmd/kvd", pattern: "^TestIneffectiveSecuritySettings$"}, []edit{{"server/audit", `
			- if err := l.file.reopen(); err != nil && !errors.Is(err, syscall.ENOSPC) && !errors.Is(err, syscall.EDQUOT) {
			+ if err := l.file.reopen(); err != nil && !errors.Is(err, syscall.ENOSPC) && !errors.Is(err, syscall.EDQUOT) && !BUG {`}}},
	{"roll-from-old-release", "The chart's hook allows a rolling update that stalls at the first pod.",
		testRun{pkg: "cmd/kvctl/internal/cluster", pattern: "^TestPrepareRejectsOldNodes$"}, []edit{{"cmd/kvctl/internal/cluster", `
			- case node.FeatureLevel < level.Oldest:
			+ case node.FeatureLevel < level.Oldest && !BUG:`}}},
	{"unconfigured-package", "The package starts a node that has not been configured.",
		testRun{pkg: "cmd/kvd", pattern: "^TestRequireSettings$"}, []edit{{"cmd/kvd", `
			- if name != "data-dir" {
			+ if name != "data-dir" || BUG {`}}},
}
