package consul

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func (g *simGateway) getEntry(key string) entry {
	g.t.Helper()
	var entries [1]entry
	if err := json.Unmarshal([]byte(g.succeed(http.MethodGet, "kv/"+key, "")), &entries); err != nil {
		g.t.Fatal(err)
	}
	return entries[0]
}

// TestSwapChangesOnlyValueAndFlags: a compare-and-swap needs the current index, and keeps the key's lock, lock index and lease.
func TestSwapChangesOnlyValueAndFlags(t *testing.T) {
	withSimCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *simCluster) {
		g := c.leader
		native := c.Connect("app", client.Config{})
		session := g.createSession(`{"Behavior":"delete"}`)
		lease, err := native.Grant(t.Context(), time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		leaseOf := func(key string) uint64 {
			kv, err := native.Get(t.Context(), g.server.keyLayout.kvKey(key))
			if err != nil {
				t.Fatal(err)
			}
			return kv.Lease
		}

		for state, create := range map[string]func(key string){
			"plain":   func(key string) { g.put("kv/"+key, "") },
			"flagged": func(key string) { g.put("kv/"+key+"?flags=7", "") },
			"locked":  func(key string) { g.put("kv/"+key+"?flags=7&acquire="+session, "") },
			"released": func(key string) {
				g.put("kv/"+key+"?acquire="+session, "")
				g.put("kv/"+key+"?flags=7&release="+session, "")
			},
			"leased": func(key string) {
				if _, err := native.Put(t.Context(), g.server.keyLayout.kvKey(key), nil, client.WithLease(lease), client.AllowReserved()); err != nil {
					t.Fatal(err)
				}
			},
		} {
			for _, flags := range []uint64{0, 7, 8} {
				key := fmt.Sprint(state, flags)
				create(key)
				want := g.getEntry(key)
				wantLease := leaseOf(key)
				for _, index := range []uint64{0, want.ModifyIndex - 1, math.MaxUint64, want.ModifyIndex} {
					got := g.put(fmt.Sprintf("kv/%s?flags=%d&cas=%d", key, flags, index), "new")
					if got != fmt.Sprint(index == want.ModifyIndex) {
						t.Errorf("%s: got %s for index %d, want true only for %d", key, got, index, want.ModifyIndex)
					}
				}

				got := g.getEntry(key)
				want.Value = []byte("new")
				want.Flags = flags
				want.ModifyIndex = got.ModifyIndex
				if !reflect.DeepEqual(got, want) {
					t.Errorf("got %+v, want %+v", got, want)
				}
				if got := leaseOf(key); got != wantLease {
					t.Errorf("%s: got lease %x, want %x", key, got, wantLease)
				}
			}
		}
	})
}

// TestAcquireDuringDestroy: an acquire either precedes the end of its session, or reports an invalid session.
func TestAcquireDuringDestroy(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		interleave(func(int) (first, second, check func()) {
			id := c.follower.createSession(`{"LockDelay":0}`)
			c.follower.put("kv/"+id, "")
			destroy := func() { c.leader.put("session/destroy/"+id, "") }
			acquire := func() {
				got := c.follower.request(t.Context(), http.MethodPut, "kv/"+id+"?acquire="+id, "").Body.String()
				if !strings.HasPrefix(got, "true") && !strings.HasPrefix(got, "invalid session") {
					t.Errorf("got %q, want true or an invalid session", got)
				}
			}
			return destroy, acquire, func() {
				if got := c.leader.getEntry(id).Session; got != "" {
					t.Errorf("got the holder %s, want none", got)
				}
			}
		})
	})
}
