// Package faults runs real kvd processes in real time while faults of all kinds happen, and checks what their clients
// have seen. The links between nodes are proxies (test/harness/proxy), each disk is a file system of its own (test/harness/disk), and
// clocks can be wrong.
//
// Package sim does the same in virtual time, and so simulates hours in minutes. This package adds what virtual time
// lacks: paused processes, stalled disks, and the real network.
//
// The processes are built with the faults tag (cmd/kvd/faults.go).
//
// Before the random faults, a run checks recovery time. It restarts one node while another has 4 s syncs and round
// trips take 40 to 100 ms. All shards must accept writes within 6 s of the restart (5 s in package sim). Real processes
// get three attempts, because the host may be busy. Short runs, and runs without slow disks or with released nodes,
// skip the check.
package faults
