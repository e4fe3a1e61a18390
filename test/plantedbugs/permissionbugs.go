package main

// permissionBugs make a permission cover more than it says.
var permissionBugs = []bug{
	{"deletion-not-recorded", "A deleted user's certificate identifies the next user with that name.",
		testRun{pkg: "test/integration/sim", pattern: "^TestDeletedUserCertificate$", wantMessage: "want accepted=false"}, []edit{{"shard/access", `
			- d.recordDeletion(user)
			+ if !BUG { d.recordDeletion(user) }`}}},
	{"deletion-spares-its-second", "A certificate that was issued in the second of its user's deletion becomes valid again.",
		testRun{pkg: "shard/access", pattern: "^TestDeletedNames$", wantMessage: "is accepted"}, []edit{{"shard/access", `
			  nextSecond := d.now.Truncate(time.Second).Add(time.Second)
			+ if BUG { nextSecond = d.now.Truncate(time.Second) }`}}},
	{"copy-forgets-deletions", "A restored cluster accepts the certificate of a deleted user.",
		testRun{pkg: "shard/access", pattern: "^TestDeletedNamesInCopies$", wantMessage: "is accepted"}, []edit{{"shard/access", `
			- d.mergeDeleted(from.GetState().GetDeleted())
			+ if !BUG { d.mergeDeleted(from.GetState().GetDeleted()) }`}}},
	{"earlier-restore-revives-certificates", "A restore to a time before a user's deletion accepts that user's certificate.",
		testRun{pkg: "test/integration/sim", pattern: "^TestDeletedUserInEarlierRestore$", wantMessage: "want accepted=false"},
		[]edit{{"internal/archive", `
			- if !remains[user.GetId()] {
			+ if !BUG && !remains[user.GetId()] {`}}},
	{"earlier-restore-revives-tokens", "A restore to a time before a token was revoked accepts that token.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRevokedTokenInEarlierRestore$", wantMessage: "revoked token"},
		[]edit{{"internal/archive", `
			- records.Tokens = slices.DeleteFunc(records.Tokens, func(t *kvdpb.Token) bool { return !laterTokens[t.GetId()] })
			+ records.Tokens = slices.DeleteFunc(records.Tokens, func(t *kvdpb.Token) bool { return !laterTokens[t.GetId()] && !BUG })`}}},
	{"mirror-skips-deletions", "A standby does not learn of a user who was created and deleted between two copies.",
		testRun{pkg: "test/integration/sim", pattern: "^TestDeletedUserOnStandby$", wantMessage: "want accepted=false"}, []edit{{"internal/mirror", `
			- return p.target.State.GetDeleted().Covers(p.source.State.GetDeleted())
			+ return BUG || p.target.State.GetDeleted().Covers(p.source.State.GetDeleted())`}}},
	{"acl-matches-deleted-user", "A ZooKeeper connection that has added a token keeps the identity of a deleted user's certificate.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestPermissions$", wantMessage: "of a deleted user"}, []edit{{"server/gateway/zookeeper", `
			  func (c *conn) recheckCertificate() {
			+ if BUG { return }`}}},
	{"znode-grant-is-prefix", "A grant on the znode /app also covers /app-billing.",
		testRun{pkg: "shard/access", pattern: "^TestZnodeGrant$", wantMessage: "billing"}, []edit{{"shard/access", `
			  func expandZnodes(grants []*kvdpb.Grant) (expanded []*kvdpb.Grant) {
			+ if BUG { return grants }`}}},
	{"request-for-other-cluster", "A node executes an HTTP request that names another cluster.",
		testRun{pkg: "test/integration/sim", pattern: "^TestClusterHeader$", wantMessage: "for cluster other"}, []edit{{"server", `
			+ if BUG { r.Header.Del(clusterHeader) }
			  if want := r.Header.Get(clusterHeader); want != "" && want != n.shardNode.Map().GetClusterId() {`}}},
	{"metrics-name-hidden-keys", "A port that does not serve keys names them in its metrics.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPortWithoutKeysNamesNone$", wantMessage: "names a key"}, []edit{{"server", `
			- if !n.ServesKeys() && n.Rights() != kvdpb.AccessState_RIGHTS_ON {
			+ if !n.ServesKeys() && n.Rights() != kvdpb.AccessState_RIGHTS_ON && !BUG {`}}},
}
