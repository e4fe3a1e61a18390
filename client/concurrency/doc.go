// Package concurrency provides mutexes, read-write locks, semaphores, elections, barriers, queues, and jobs that run on
// only one of many hosts.
//
// [NewQueue] opens a queue, and [Queue.Work] processes its jobs. All other primitives belong to a [Session], created by
// [NewSession]:
//
//   - one holder at a time: [Session.Mutex]; many readers or one writer: [Session.RWMutex]; up to n holders:
//     [Session.Semaphore]
//   - one leader: [Session.Election], and [Election.Lead] to run a function while leading
//   - run once, on any host: [Session.Once]
//   - wait for others: [Session.Barrier], [Session.DoubleBarrier]
//
// They are built from the leases, locks, fences, transactions and watches of package client. The cluster grants a lock
// in the order of the requests.
//
// # What a lock guarantees
//
// A session renews the leases of its locks. If it fails to do so for its TTL, the session is lost with all its locks.
// It reports the loss shortly before the cluster releases the locks.
//
// However, a process can be paused indefinitely between checking its lock and making the write that the lock protects.
// So the cluster rejects a write with the context of Do, Lead, Once or [Held.Context] if the lock has been lost.
// External systems can do the same with the fencing token: it increases with each holder, so they must reject any token
// lower than the highest they have seen.
package concurrency
