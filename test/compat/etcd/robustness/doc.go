// Package robustness checks kvd with the model and the validators of etcd's robustness tests, and with their clients
// and traffic, while leaders are killed and paused. `make etcd-robustness` runs it.
//
// etcd's model expects the revisions 1, 2, 3 and so on, but kvd's have gaps. So the test replaces each revision by its
// rank among the writes. Where etcd's tests read the log of a member, this test reads kvd's history of each key.
// Watches read the store in another way, so comparing both is meaningful.
//
// The validators check that calls are linearizable, that old revisions always read the same, and that each watch is
// complete, in order, without duplicates, and never splits a revision. They cannot check:
//
//   - compactions, because kvd also compacts by time, which the model does not have
//   - the size of gaps between revisions, because ranks have none
//   - when leases expire, because the traffic only revokes them. The response to a revocation has a slightly higher
//     revision than the deletion of the keys, so it is left out
//   - defragmentation, members and snapshots, which work differently in kvd
//
// This is a module of its own, so that kvd does not depend on etcd.
package robustness
