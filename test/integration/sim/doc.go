// Package sim runs whole clusters in virtual time. The nodes come from server/embed. They communicate over an in-memory
// network (test/harness/memnet), and store their data in real files. They run in a testing/synctest bubble, where an hour
// passes within a minute.
//
// Call [Register] once per test package, and Start in a bubble to start a cluster:
//
//	synctest.Test(t, func(t *testing.T) {
//		c := sim.Start(t, sim.Config{Shards: 4, Latency: time.Millisecond})
//		defer c.Close()
//		c.WaitReady(20*time.Second, c.Names()...)
//		cl := c.Connect("app", client.Config{})
//		c.Crash("n1")
//		...
//	})
//
// TestFaults is the swarm test: each seed draws its own workloads, settings and faults, and checkers decide whether all
// results were allowed. To add a feature to it, call registerFeatures in a new swarm*_test.go file. In virtual time, a
// process cannot be suspended and a disk cannot hang, because time would stop in the whole bubble. Package faults tests
// that with real processes.
package sim
