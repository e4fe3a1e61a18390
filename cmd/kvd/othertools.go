package main

import "github.com/kvd-io/kvd/internal/suggest"

// otherToolWords maps commands and flags of etcd, consul and redis-server to their kvd equivalents, for suggestions in
// usage errors. The first matching row wins.
var otherToolWords = suggest.Words{
	{Theirs: "server", Ours: "kvd start"},
	{Theirs: "serve", Ours: "kvd start"},
	{Theirs: "run", Ours: "kvd start"},
	{Theirs: "agent", Ours: "kvd start"},
	{Theirs: "--dev", Ours: "kvd dev"},

	// etcd has no subcommands, so its users may pass flags directly to kvd.
	{Theirs: "--name", Ours: "kvd start --name"},
	{Theirs: "--data-dir", Ours: "kvd start --data-dir"},
	{Theirs: "--config", Ours: "kvd start --config"},
	{Theirs: "--config-file", Ours: "kvd start --config"},
	{Theirs: "--initial-cluster", Ours: "kvd start --initial-cluster"},
	{Theirs: "start --config-file", Ours: "--config"},
	{Theirs: "start --listen-client-urls", Ours: "--listen-client"},
	{Theirs: "start --listen-peer-urls", Ours: "--listen-peer"},
	{Theirs: "start --listen-metrics-urls", Ours: "--listen-http"},
	{Theirs: "start --advertise-client-urls", Ours: "--advertise-client"},
	{Theirs: "start --initial-advertise-peer-urls", Ours: "--advertise-peer"},
	{Theirs: "start --join", Ours: "--initial-cluster"},
	{Theirs: "start --retry-join", Ours: "--initial-cluster"},
	{Theirs: "start --node", Ours: "--name"},

	// Commands that belong to kvctl.
	{Theirs: "put", Ours: "kvctl put"},
	{Theirs: "get", Ours: "kvctl get"},
	{Theirs: "del", Ours: "kvctl del"},
	{Theirs: "range", Ours: "kvctl range"},
	{Theirs: "watch", Ours: "kvctl watch"},
	{Theirs: "status", Ours: "kvctl status"},
	{Theirs: "check", Ours: "kvctl check"},
	{Theirs: "node", Ours: "kvctl node"},
	{Theirs: "bench", Ours: "kvctl bench"},
}
