// Package client is the Go client of kvd, a sharded key-value store.
//
// A [Client], created by [New], needs the address of one node and discovers the others. Keys are strings, values are
// bytes. Every write has a revision, and revisions order the writes of the whole cluster.
//
// # Read
//
//   - one key: [Client.Get]; with its staleness: [Client.GetWithInfo]
//   - several keys from one snapshot: [Client.GetMany]
//   - a prefix or a range: [Client.Range]; page by page: [Client.RangePage]; only its size: [Client.Count]
//   - earlier revisions: [AtRevision], [RevisionAt], and [Client.History] for all versions of a key
//   - cheaper but possibly stale: [Stale], [Snapshot], or a copy in memory: [Client.NewCache]
//   - from the nearest replica, or load-balanced: [Config].ReadFrom
//
// # Write
//
//   - one key: [Client.Put], [Client.Delete]
//   - compare-and-swap: [IfRevision], [CreateOnly]
//   - atomic counters: [Client.Increment], [Client.IncrementWith]
//   - keys that expire: [WithTTL]
//   - delete many keys: [Client.DeletePrefix], [Client.DeleteKeys], [Client.DeleteRange], [Client.DeleteAll]
//   - resolve an unknown outcome: [OutcomeUnknownError.Settle]
//
// # Watch
//
//   - every change, in order: [Client.Watch], from now on, with [Initial] or with [FromRevision]
//
// # Transactions
//
//   - read, decide, then write: [Client.Transact], whose function uses a [Tx]
//   - conditions and operations in one request: [Client.Txn], with a [Txn] of [Compare] and [Op]
//
// # Leases and locks
//
//   - mutexes, elections, barriers and queues: package concurrency
//   - keys that are deleted when their owner dies: [Client.Grant], [WithLease], [Client.KeepAlive], [Client.Revoke]
//   - writes that only the holder of a lock can make: any write with the context of its scope, or with [WithFence]
//   - writes that may outlive the lock: [Unfenced]
//   - who holds what: [Client.LockState], [Client.Locks], [Client.ObserveLock], [Client.LeaseState], [Client.Leases]
//   - low-level lock operations: [Client.AcquireLock], [Client.AwaitLock], [Client.RenewLock], [Client.ReleaseLock],
//     [Client.ForceReleaseLock]
//
// # Administration
//
// [Client.Admin] returns the API for operators:
//
//   - monitoring: [Admin.Health], [Admin.Status], [Admin.ClusterMap], [Admin.Metrics], [Admin.Top]
//   - nodes and shards: [Admin.Members], [Admin.SetNodeState], [Admin.Reshard], [Admin.SetPolicy], [Admin.FinishUpgrade]
//   - storage: [Admin.CheckConsistency], [Admin.CheckDisk], [Admin.Compact], [Admin.SetQuota]
//   - access control: [Admin.WhoAmI], [Admin.AccessControl], [Admin.UpdateUser], [Admin.UpdateRole], [Admin.SetAccessMode]
//   - backup and disaster recovery: [Admin.HoldHistory], [Admin.BeginRestore], [Admin.PlanRecovery]
//   - blocked transactions: [Admin.PendingTxns], [Admin.ResolveTxns]
//
// # TLS and authentication
//
// [Config] has the CA of the cluster (TLSDir, TLS) and the user's token (Token, TokenFile). [FromContext] takes them
// from a kvctl context. Files are read again when they change.
//
// # Errors and retries
//
// The client retries until the context's deadline, or for [Config.Timeout] if there is none. Retries are safe, because
// the cluster executes every write at most once. If the deadline passes after an attempt may have reached the cluster,
// the error is an [*OutcomeUnknownError]. The client's errors are [*Error]s, and errors.Is and errors.As find the
// cause, such as [ErrUnavailable]. [Client.Transact] returns an error of its function unchanged.
//
// # Performance
//
// Share one Client among all goroutines. Concurrent requests are batched per shard, and a single request is never
// delayed to fill a batch. Keys with a common {tag} live on one shard: transactions on them take one phase instead of
// two.
//
// # Stability
//
// The API is stable, except for declarations marked Experimental and the methods of such types.
package client
