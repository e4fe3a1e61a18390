// Command bench compares kvd with etcd on one machine. It runs three server processes of each system, puts the same
// load on both systems (cmd/kvctl/bench), and prints their ratios. Other commands measure failover times, larger
// clusters, or kvd alone.
//
// It is a module of its own, so that kvd does not depend on etcd. The servers of etcd and NATS are built in the
// modules etcdserver and natsserver, with exactly the dependencies of their releases.
//
// The comparison is meant to be fair: both systems have default settings, with fsync, and their data on the same disk. All
// goroutines share one client of the system's own Go library, which spreads its calls over the three servers. --etcd-clients
// uses more etcd clients, in case that is faster. The systems take turns, and the results are medians over the rounds.
//
// In the fleet command, each goroutine has its own client and connections instead, so no client can batch requests.
//
// slow-nodes simulates CPU starvation by pausing the leader for 95 ms out of every 100, and packet loss by delaying the
// lost messages by 200 ms. Reports include major page faults per operation: 0 means a warm page cache, and the worst
// case is about 3 per put, one on each replica.
package main
