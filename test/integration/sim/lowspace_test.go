package sim

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// lowSpaceCluster is a cluster of three nodes whose disks are nearly filled by other programs.
type lowSpaceCluster struct {
	*Cluster
	cl *client.Client
}

// lowSpaceKeys is how many keys runOnNearlyFullDisks writes, beginning with 0000. It deletes the first two fifths again.
const lowSpaceKeys = 1200

// runOnNearlyFullDisks runs a test on disks with this many free bytes, and with many free pages in the data files.
func runOnNearlyFullDisks(t *testing.T, free int64, f func(t *testing.T, c lowSpaceCluster)) {
	synctest.Test(t, func(t *testing.T) {
		const size = 512 << 20
		c := lowSpaceCluster{Cluster: Start(t, Config{Shards: 1, DiskSizes: map[string]int64{"n1": size, "n2": size, "n3": size}})}
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		c.cl = c.Connect("client", client.Config{})

		for i := range lowSpaceKeys {
			if err := c.put(i, 128<<10); err != nil {
				t.Fatal(err)
			}
		}
		for i := range lowSpaceKeys * 2 / 5 { // after more deletes, kvd would rewrite the data files
			if _, err := c.cl.Delete(t.Context(), fmt.Sprintf("%04d", i)); err != nil {
				t.Fatal(err)
			}
		}

		time.Sleep(2 * time.Minute) // history expires, and checkpoints free its pages
		for range 6 {               // let the nodes shorten their logs
			c.setFreeSpace(free)
			time.Sleep(10 * time.Second)
			_ = c.put(1000, 1)
		}

		f(t, c)
	})
}

func (c lowSpaceCluster) put(key, bytes int) error {
	time.Sleep(20 * time.Millisecond)
	return putWithTimeout(c.cl, fmt.Sprintf("%04d", key), make([]byte, bytes), 10*time.Second)
}

// setFreeSpace makes other programs use all but this many bytes of each disk.
func (c lowSpaceCluster) setFreeSpace(bytes int64) {
	for _, name := range c.Names() {
		free, _, err := c.Disk(name).Space("")
		if err != nil {
			c.t.Fatal(err)
		}
		c.Occupy(name, c.occupiedBytes[name]+free-bytes)
	}
}

// TestDeletesOnNearlyFullDisks sends many concurrent puts until they are rejected, on disks with less free space than new
// log files can take. Deletes must work then, and so must puts after the deletes.
func TestDeletesOnNearlyFullDisks(t *testing.T) {
	type disks struct{ left, value int }
	cases := []disks{{14 << 20, 128 << 10}, {24 << 20, 1 << 20}, {24 << 20, 128 << 10}, {14 << 20, 1 << 20}}
	for _, d := range cases[:unlessShort(len(cases), 2)] {
		t.Run(fmt.Sprintf("%d MiB left, values of %d KiB", d.left>>20, d.value>>10), func(t *testing.T) {
			runOnNearlyFullDisks(t, int64(d.left), func(t *testing.T, c lowSpaceCluster) {
				var writers sync.WaitGroup
				var puts atomic.Int64
				for w := range 16 {
					writers.Go(func() {
						for i := w; ; i += 16 {
							err := c.put(i%lowSpaceKeys, d.value)
							if errors.Is(err, client.ErrOverloaded) {
								return
							}
							if err != nil {
								t.Errorf("put: %v", err)
								return
							}
							puts.Add(1)
						}
					})
				}
				writers.Wait()

				for _, prefix := range []string{"1", "0"} {
					if err := deletePrefixWithTimeout(c.cl, prefix, 10*time.Second); err != nil {
						t.Errorf("delete keys with %s after %d puts: %v", prefix, puts.Load(), err)
					}
				}

				time.Sleep(time.Minute)
				if err := c.put(0, d.value); err != nil {
					t.Errorf("put after the deletes: %v", err)
				}
				for _, name := range c.Names() {
					t.Logf("the lowest free space of %s was %d KiB, with %d puts", name, c.Disk(name).MinFree()>>10, puts.Load())
				}
			})
		})
	}
}

// TestLeaderCrashOnNearlyFullDisks crashes a leader for more than a minute, while no disk has space for a snapshot.
// The other nodes must keep their logs, so that the leader can catch up afterwards.
func TestLeaderCrashOnNearlyFullDisks(t *testing.T) {
	const left = 15 << 20
	runOnNearlyFullDisks(t, left, func(t *testing.T, c lowSpaceCluster) {
		leader := c.leaderOfShard(1)
		c.Crash(leader)
		for i := range 300 {
			c.setFreeSpace(left)
			if err := c.put(500+i, 128<<10); err != nil {
				t.Fatalf("put %d: %v", i, err)
			}
			time.Sleep(200 * time.Millisecond)
		}
		c.StartNode(leader)
		c.WaitReady(time.Minute, leader)
	})
}

// TestDeletesBehindLargeWrites sends concurrent large transactions that do not fit on the disks. The transactions that
// leaders have already accepted must not block the shards: deletes must still work.
func TestDeletesBehindLargeWrites(t *testing.T) {
	cases := []struct {
		disk, left   int64 // MiB
		shards       int
		writes, puts int // number of transactions, and of values with 1 MiB in each
	}{{512, 40, 1, 1, 7}, {64, 20, 1, 1, 7}, {512, 45, 4, 60, 1}, {64, 30, 4, 32, 1}}
	for _, c := range cases[:unlessShort(len(cases), 2)] {
		t.Run(fmt.Sprintf("%d of %d MiB left, %d shards, %d writes", c.left, c.disk, c.shards, c.writes), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				size := c.disk << 20
				s := lowSpaceCluster{Cluster: Start(t, Config{Shards: c.shards, DiskSizes: map[string]int64{"n1": size, "n2": size, "n3": size}})}
				defer s.Close()
				s.WaitReady(20*time.Second, s.Names()...)
				s.cl = s.Connect("client", client.Config{})
				for i := range 20 {
					if err := s.put(i, 1); err != nil {
						t.Fatal(err)
					}
				}

				s.setFreeSpace(c.left << 20)
				time.Sleep(5 * time.Second)
				var writers sync.WaitGroup
				for w := range c.writes {
					writers.Go(func() {
						var puts []client.Op
						for i := range c.puts { // the tag keeps them on one shard
							puts = append(puts, client.OpPut(fmt.Sprintf("{%d}%d", w, i), make([]byte, 1<<20-100)))
						}
						ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
						defer cancel()
						_, _ = s.cl.Txn(ctx, client.Txn{Then: puts}) // it fails if there is no space
					})
				}
				writers.Wait()

				for i := range 20 {
					if _, err := s.cl.Delete(timeoutContext(t, 10*time.Second), fmt.Sprintf("%04d", i)); err != nil {
						t.Errorf("delete %d: %v", i, err)
					}
				}
			})
		})
	}
}
