package process

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestCheckConsistency: the check finds no differences under load. It reports a replica that it cannot reach, and finds one
// with different data, even if the checksums of that data are correct.
func TestCheckConsistency(t *testing.T) {
	t.Parallel()
	const shards, altered = 2, 2 // index of the node whose data is altered
	c := cluster.Start(t, cluster.Options{Shards: shards})
	k := newKvctl(t, c.Endpoints()...)

	stop := startLoad(t, c.Client())
	for range 5 {
		a := k.runCheck(t, "consistency", "-o", "json")
		a.wantStatus(t, statusOK)
		found := decodeObject(t, a.stdout)
		wantEqual(t, "consistent", found["consistent"], true)
		wantVerdicts(t, found, shards, map[string]string{"n1": "same", "n2": "same", "n3": "same"})
	}
	if n := stop(); n == 0 {
		t.Error("nothing was written during the checks")
	}
	const key = "victim"
	k.runOK(t, "put", key, "right")
	a := k.runCheck(t, "consistency")
	a.wantStatus(t, statusOK)
	if out := a.stdout; strings.Count(out, " same\n") != 3*(shards+1) {
		t.Errorf("check consistency in text does not report %d replicas as the same:\n%s", 3*(shards+1), out)
	}

	c.Stop(altered)
	a = k.runCheck(t, "consistency", "-o", "json")
	a.wantStatus(t, statusFailed, "could not be compared", "kvctl status")
	wantVerdicts(t, decodeObject(t, a.stdout), shards, map[string]string{"n1": "same", "n2": "same", "n3": "unreachable"})

	shard := alterValue(t, c.Node(altered).DataDir, shards, key)
	c.StartNode(altered)
	c.WaitHealthy(cluster.WaitTimeout)
	k.runCheck(t, "disk").wantStatus(t, statusOK) // each record is valid by itself, so this check finds nothing

	a = k.runCheck(t, "consistency", "-o", "json")
	a.wantStatus(t, statusFailed, "replicas differ", "docs/operations/troubleshooting.md")
	found := decodeObject(t, a.stdout)
	wantEqual(t, "consistent", found["consistent"], false)
	for _, s := range jsonList(t, found["shards"]) {
		s, want := s.(map[string]any), "same"
		if fmt.Sprint(s["shard"]) == fmt.Sprint(shard) {
			want = "different"
		}
		wantEqual(t, fmt.Sprintf("verdict of shard %v", s["shard"]), s["verdict"], want)
		for _, r := range jsonList(t, s["replicas"]) {
			r, want := r.(map[string]any), want
			if r["node"] != c.Node(altered).Name {
				want = "same"
			}
			wantEqual(t, fmt.Sprintf("verdict of shard %v on %v", s["shard"], r["node"]), r["verdict"], want)
		}
	}

	a = k.runCheck(t, "consistency")
	a.wantStatus(t, statusFailed, "replicas differ")
	if want := fmt.Sprintf("shard %d on n3 is different: its data differs", shard); !strings.Contains(a.stdout, want) {
		t.Errorf("check consistency in text does not contain %q:\n%s", want, a.stdout)
	}
}

// wantVerdicts checks the fields of the JSON output, and that all replicas of a node have the wanted verdict.
func wantVerdicts(t *testing.T, found map[string]any, shards int, want map[string]string) {
	t.Helper()
	wantFields(t, found, "consistent:bool", "shards:list")
	results := jsonList(t, found["shards"])
	wantEqual(t, "number of shards, the meta shard included", len(results), shards+1)

	for _, s := range results {
		s := wantFields(t, s, "shard:number", "revision:number", "verdict:string", "replicas:list", "copies:list")
		replicas := jsonList(t, s["replicas"])
		wantEqual(t, "number of replicas", len(replicas), len(want))
		for _, r := range replicas {
			fields := []string{
				"node:string", "verdict:string", "keys:number", "data_hash:string", "state_hash:string",
				"applied:number", "applied_revision:number",
			}
			if o, _ := r.(map[string]any); o["verdict"] != "same" {
				fields = append(fields, "error:string")
			}
			r := wantFields(t, r, fields...)
			wantEqual(t, fmt.Sprintf("verdict of shard %v on %v", s["shard"], r["node"]), r["verdict"], want[jsonString(t, r["node"])])
		}
	}
}

// startLoad writes and deletes keys until stop is called, which returns the number of writes.
func startLoad(t *testing.T, cl *client.Client) (stop func() int) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	const writers = 16
	counts := make([]int, writers)
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			for i := 0; ; i++ {
				key := fmt.Sprintf("load/%d/%d", w, i%100)
				var err error
				if i%10 == 9 {
					_, err = cl.Delete(ctx, key)
				} else {
					_, err = cl.Put(ctx, key, fmt.Appendf(nil, "value %d", i))
				}
				if ctx.Err() != nil {
					return
				}
				if err != nil {
					t.Errorf("write %s: %v", key, err)
					return
				}
				counts[w]++
			}
		})
	}

	return func() (total int) {
		cancel()
		wg.Wait()
		for _, n := range counts {
			total += n
		}
		return total
	}
}

// alterValue changes the value of a key in the data file of a stopped node, and updates the checksum, as if the state
// machine had a bug. It returns the shard of the key.
func alterValue(t *testing.T, dir string, shards int, key string) int {
	t.Helper()
	for shard := 1; shard <= shards; shard++ {
		path := filepath.Join(dir, fmt.Sprintf("shard-%d", shard), "data.db")
		db, err := bbolt.Open(path, 0o600, &bbolt.Options{Timeout: time.Second})
		if err != nil {
			t.Fatal(err)
		}

		found := false // whether the shard has the key
		err = db.Update(func(tx *bbolt.Tx) error {
			live := tx.Bucket([]byte("cur"))
			record := append([]byte(nil), live.Get([]byte(key))...)
			if len(record) == 0 {
				return nil
			}
			found = true

			// The format of store/record.go: header, CRC32C of key, header and value, value.
			const header, value = 1 + 4*8, 1 + 4*8 + 4
			record[value] ^= 1
			castagnoli := crc32.MakeTable(crc32.Castagnoli)
			sum := crc32.Checksum([]byte(key), castagnoli)
			sum = crc32.Update(sum, castagnoli, record[:header])
			binary.BigEndian.PutUint32(record[header:], crc32.Update(sum, castagnoli, record[value:]))
			return live.Put([]byte(key), record)
		})
		if err != nil {
			t.Fatal(err)
		}
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
		if found {
			return shard
		}
	}
	t.Fatalf("no shard of %s has key %q", dir, key)
	return 0
}
