// Command kvd runs nodes of a kvd cluster.
//
// "kvd start" (start.go) runs one node. Its settings come from flags, the environment and a file, and are listed in
// settings.go. "kvd dev" (dev.go) runs a whole cluster in one process. Both call serve (serve.go), which opens the nodes of
// package server/embed, and closes them after a signal. "kvd migrate-log" (migrate.go) converts the Raft logs of a stopped node.
//
// The other files adapt the process to its machine. memory.go configures the garbage collector, and processors.go the
// number of the Go runtime's processors, within the limits of its cgroup. logwriter.go prevents a slow reader of the
// log from blocking the node. othertools.go suggests the right flags to users of other servers.
package main
