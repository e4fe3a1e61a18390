// Command kvd runs nodes of a kvd cluster.
//
// "kvd start" (start.go) runs one node. Its settings come from flags, the environment and a file, and are listed in
// settings.go. "kvd dev" (dev.go) runs a whole cluster in one process. Both call serve (serve.go), which opens the nodes of
// package server/embed, and closes them after a signal. "kvd migrate-log" (migrate.go) converts the Raft logs of a stopped node.
//
// The other files adapt the process to its host. memory.go tunes the garbage collector and processors.go tunes GOMAXPROCS,
// both within the cgroup's limits. logwriter.go keeps a slow log consumer from blocking the node. othertools.go suggests
// the equivalent flags to users of other servers.
package main
