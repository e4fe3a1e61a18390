package client

import "context"

// This file keeps the names of earlier releases working.

// Deprecated: Use [NodeState].
type Wish = NodeState

// Deprecated: Use [NodeActive].
const Keep NodeState = NodeActive

// Deprecated: Use [NodeDrained].
const Drain = NodeDrained

// Deprecated: Use [NodeDecommissioned].
const Remove = NodeDecommissioned

// Deprecated: Use [Outage].
type Silence = Outage

// Deprecated: Use [TimeSeries].
type Figure = TimeSeries

// Deprecated: Use [ProgressRequester].
type Prompt = ProgressRequester

// Deprecated: Use [WithProgressRequester].
func PromptedBy(p *ProgressRequester) WatchOption { return WithProgressRequester(p) }

// Deprecated: Use [Permission].
type Right = Permission

// Deprecated: Use [Identity].
type Login = Identity

// Deprecated: Use [ArchiveReport].
type ArchiveNote = ArchiveReport

// Deprecated: Use [RequestSample].
type CallSample = RequestSample

// Deprecated: Use [InFlightRequest].
type CallUnderWay = InFlightRequest

// Deprecated: Use [NodeMetrics].
type NodeSamples = NodeMetrics

// Deprecated: Use [Keyspace].
type Space = Keyspace

// Deprecated: Use [LaggingNode].
type LateNode = LaggingNode

// Deprecated: Use [Admin.AccessControl].
func (c *Client) Access(ctx context.Context) (Access, error) { return c.Admin().AccessControl(ctx) }

// Deprecated: Use [Admin.BackupAccess].
func (c *Client) AccessBackup(ctx context.Context) ([]byte, error) {
	return c.Admin().BackupAccess(ctx)
}

// Deprecated: Use [Admin.CreateToken].
func (c *Client) AddToken(ctx context.Context, user string, t NewToken) (AccessChanged, error) {
	return c.Admin().CreateToken(ctx, user, t)
}

// Deprecated: Use [Admin.Archives].
func (c *Client) Archives(ctx context.Context) ([]ArchiveReport, error) {
	return c.Admin().Archives(ctx)
}

// Deprecated: Use [Admin.NoncompliantClients].
func (c *Client) Callers(ctx context.Context) (Callers, error) {
	return c.Admin().NoncompliantClients(ctx)
}

// Deprecated: Use [Admin.UpdateRole].
func (c *Client) ChangeRole(ctx context.Context, change RoleChange) (AccessChanged, error) {
	return c.Admin().UpdateRole(ctx, change)
}

// Deprecated: Use [Admin.UpdateUser].
func (c *Client) ChangeUser(ctx context.Context, change UserChange) (AccessChanged, error) {
	return c.Admin().UpdateUser(ctx, change)
}

// Deprecated: Use [Admin.CheckConsistency].
func (c *Client) CheckConsistency(ctx context.Context) ([]ShardConsistency, error) {
	return c.Admin().CheckConsistency(ctx)
}

// Deprecated: Use [Admin.CheckDisk].
func (c *Client) CheckDisk(ctx context.Context) ([]DiskCheck, error) { return c.Admin().CheckDisk(ctx) }

// Deprecated: Use [Admin.BeginRestore].
func (c *Client) CloseForRestore(ctx context.Context, above uint64) error {
	return c.Admin().BeginRestore(ctx, above)
}

// Deprecated: Use [Admin.Compact].
func (c *Client) Compact(ctx context.Context, compaction Compaction) (oldest uint64, err error) {
	return c.Admin().Compact(ctx, compaction)
}

// Deprecated: Use [Admin.CreateKeyspace].
func (c *Client) CreateSpace(ctx context.Context, name string, shard uint32) (Keyspace, error) {
	return c.Admin().CreateKeyspace(ctx, name, shard)
}

// Deprecated: Use [Admin.ShardDigests].
func (c *Client) DataAt(ctx context.Context, revision uint64, owners []uint32) ([]ShardData, error) {
	return c.Admin().ShardDigests(ctx, revision, owners)
}

// Deprecated: Use [Admin.DeleteRole].
func (c *Client) DeleteRole(ctx context.Context, name string) (AccessChanged, error) {
	return c.Admin().DeleteRole(ctx, name)
}

// Deprecated: Use [Admin.DeleteUser].
func (c *Client) DeleteUser(ctx context.Context, name string) (AccessChanged, error) {
	return c.Admin().DeleteUser(ctx, name)
}

// Deprecated: Use [Admin.ReplicaDigest].
func (c *Client) Digest(ctx context.Context, node string, shard uint32, revision uint64) (ReplicaConsistency, error) {
	return c.Admin().ReplicaDigest(ctx, node, shard, revision)
}

// Deprecated: Use [Admin.FinishUpgrade].
func (c *Client) FinishUpgrade(ctx context.Context, without ...string) (level int, err error) {
	return c.Admin().FinishUpgrade(ctx, without...)
}

// Deprecated: Use [Admin.UnregisterArchive].
func (c *Client) ForgetArchive(ctx context.Context, archive string) error {
	return c.Admin().UnregisterArchive(ctx, archive)
}

// Deprecated: Use [Admin.Health].
func (c *Client) Health(ctx context.Context) (Health, error) { return c.Admin().Health(ctx) }

// Deprecated: Use [Admin.HoldHistory].
func (c *Client) HoldHistory(ctx context.Context, opts ...HoldOption) (*HistoryHold, error) {
	return c.Admin().HoldHistory(ctx, opts...)
}

// Deprecated: Use [Admin.Import].
func (c *Client) Import(ctx context.Context, kvs []KeyValue) error { return c.Admin().Import(ctx, kvs) }

// Deprecated: Use [Admin.ClusterMap].
func (c *Client) Map(ctx context.Context) (*Map, error) { return c.Admin().ClusterMap(ctx) }

// Deprecated: Use [Admin.Members].
func (c *Client) Members(ctx context.Context) (Members, error) { return c.Admin().Members(ctx) }

// Deprecated: Use [Admin.LatestClusterMap].
func (c *Client) NewestMap(ctx context.Context) (*Map, error) { return c.Admin().LatestClusterMap(ctx) }

// Deprecated: Use [Admin.ReportArchive].
func (c *Client) NoteArchive(ctx context.Context, n ArchiveReport) error {
	return c.Admin().ReportArchive(ctx, n)
}

// Deprecated: Use [Admin.FinishRestore].
func (c *Client) OpenAfterRestore(ctx context.Context) error { return c.Admin().FinishRestore(ctx) }

// Deprecated: Use [Admin.PlanRecovery].
func (c *Client) PlanRecovery(ctx context.Context) (*RecoveryPlan, error) {
	return c.Admin().PlanRecovery(ctx)
}

// Deprecated: Use [Admin.Quotas].
func (c *Client) Quotas(ctx context.Context) ([]Quota, error) { return c.Admin().Quotas(ctx) }

// Deprecated: Use [Admin.Recover].
func (c *Client) Recover(ctx context.Context, plan *RecoveryPlan) error {
	return c.Admin().Recover(ctx, plan)
}

// Deprecated: Use [Admin.RemoveQuota].
func (c *Client) RemoveQuota(ctx context.Context, prefix string) (AccessChanged, error) {
	return c.Admin().RemoveQuota(ctx, prefix)
}

// Deprecated: Use [Admin.RequireTLS].
func (c *Client) RequireTLS(ctx context.Context, require bool) (AccessChanged, error) {
	return c.Admin().RequireTLS(ctx, require)
}

// Deprecated: Use [Admin.ResolveTxns].
func (c *Client) ResolveTxns(ctx context.Context, ids ...string) ([]ResolvedTxn, error) {
	return c.Admin().ResolveTxns(ctx, ids...)
}

// Deprecated: Use [Admin.RestoreAccess].
func (c *Client) RestoreAccess(ctx context.Context, backup []byte) (AccessChanged, error) {
	return c.Admin().RestoreAccess(ctx, backup)
}

// Deprecated: Use [Admin.RevokeToken].
func (c *Client) RevokeToken(ctx context.Context, id string) (AccessChanged, error) {
	return c.Admin().RevokeToken(ctx, id)
}

// Deprecated: Use [Admin.Metrics].
func (c *Client) Samples(ctx context.Context, figures ...string) ([]NodeMetrics, error) {
	return c.Admin().Metrics(ctx, figures...)
}

// Deprecated: Use [Admin.SetAccessMode].
func (c *Client) SetAccess(ctx context.Context, mode AccessMode) (AccessChanged, error) {
	return c.Admin().SetAccessMode(ctx, mode)
}

// Deprecated: Use [Admin.SetPolicy].
func (c *Client) SetPolicy(ctx context.Context, change PolicyChange, dryRun bool) (Policy, []Move, error) {
	return c.Admin().SetPolicy(ctx, change, dryRun)
}

// Deprecated: Use [Admin.SetQuota].
func (c *Client) SetQuota(ctx context.Context, change QuotaChange) (AccessChanged, error) {
	return c.Admin().SetQuota(ctx, change)
}

// Deprecated: Use [Admin.SetReadOnly].
func (c *Client) SetReadOnly(ctx context.Context, readOnly bool) (AccessChanged, error) {
	return c.Admin().SetReadOnly(ctx, readOnly)
}

// Deprecated: Use [Admin.Reshard].
func (c *Client) SetShards(ctx context.Context, change ShardChange, dryRun bool) (added []uint32, work []Move, err error) {
	return c.Admin().Reshard(ctx, change, dryRun)
}

// Deprecated: Use [Admin.Status].
func (c *Client) Status(ctx context.Context) (Status, error) { return c.Admin().Status(ctx) }

// Deprecated: Use [Admin.Top].
func (c *Client) Top(ctx context.Context) ([]NodeTop, error) { return c.Admin().Top(ctx) }

// Deprecated: Use [Admin.PendingTxns].
func (c *Client) Txns(ctx context.Context) ([]TxnInfo, error) { return c.Admin().PendingTxns(ctx) }

// Deprecated: Use [Admin.WhoAmI].
func (c *Client) WhoAmI(ctx context.Context) (Identity, error) { return c.Admin().WhoAmI(ctx) }

// Deprecated: Use [Admin.SetNodeState].
func (c *Client) WishFor(ctx context.Context, w NodeState, dryRun bool, nodes ...string) ([]Move, error) {
	return c.Admin().SetNodeState(ctx, w, dryRun, nodes...)
}
