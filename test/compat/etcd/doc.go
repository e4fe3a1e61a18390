// Package etcd tests kvd with unmodified programs for etcd: etcd's Go client with its recipes, and etcdctl. They use
// three nodes with --listen-etcd.
//
// The files in testdata hold the responses of a real etcd, with names in place of revisions and IDs. kvd must return the
// same responses. `make etcd-suite` compares them with a running etcd again, and sends additional random requests to both.
//
// This is a module of its own, so that kvd does not depend on etcd.
package etcd
