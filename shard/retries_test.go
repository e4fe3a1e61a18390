package shard

import (
	"context"
	"reflect"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestRepeatedWrites repeats a write of each kind while its first attempt waits for a slow disk, and once more
// afterwards. The log gets one entry, and all attempts return the same outcome.
func TestRepeatedWrites(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disk := faultfs.New()
		c.configure = func(cfg *Config) { cfg.WallClock, cfg.FS = virtualWallClock, disk }
		c.start()
		c.awaitReady()
		r := c.leader(1)
		key := c.keyInShard(1, 0)
		before := c.put(1, key, []byte("old"))
		put := &logpb.Put{Key: key, Value: []byte("new")}
		seq := uint64(0)

		for _, test := range []struct {
			name string
			do   *logpb.Command
		}{
			{"put", &logpb.Command{Op: &logpb.Command_Put{Put: put}}},
			{"refused put", &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, IfRevision: new(uint64)}}}},
			{"transaction", &logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Then: []*logpb.Write{{Op: &logpb.Write_Put{Put: put}}}}}}},
			{"delete", &logpb.Command{Op: &logpb.Command_Delete{Delete: &logpb.Delete{Key: key}}}},
			{"range", &logpb.Command{Op: &logpb.Command_DeleteRange{DeleteRange: &logpb.DeleteRange{Start: key, End: append(key, 0)}}}},
			{"lock with a lease of its own", &logpb.Command{Op: &logpb.Command_Lock{Lock: &logpb.LockOp{
				Name: key, Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{TtlMs: 60_000, Owner: []byte("o")}},
			}}}},
		} {
			func() {
				seq++
				test.do.Seq = seq
				group := func() *logpb.Group {
					return &logpb.Group{ClientId: 42, FirstRev: before.Revision, Commands: []*logpb.Command{test.do}}
				}
				disk.SetSyncDelay(time.Second)
				defer disk.SetSyncDelay(0)
				entries := r.Group().Status().LastIndex

				type response struct {
					fsm.Outcome
					err error
				}
				responses := make(chan response, 3)
				attempt := func() {
					outcomes, err := r.Propose(context.Background(), group())
					responses <- response{append(outcomes, fsm.Outcome{})[0], err}
				}

				before = fsm.Outcome{Revision: c.nodes["n1"].Clock().Now()}
				go attempt()
				time.Sleep(700 * time.Millisecond)
				go attempt()
				got := []response{<-responses, <-responses}
				attempt()
				got = append(got, <-responses)

				executed := 0
				for i := range got {
					if !got[i].Repeated {
						executed++
					}
					got[i].Repeated = false
				}
				if executed != 1 || got[0].err != nil || !reflect.DeepEqual(got[0], got[1]) || !reflect.DeepEqual(got[0], got[2]) {
					t.Errorf("%s: executed %d times; the attempts return\n%+v", test.name, executed, got)
				}
				if added := r.Group().Status().LastIndex - entries; added != 1 {
					t.Errorf("%s: the log got %d entries", test.name, added)
				}
			}()
		}
	})
}
