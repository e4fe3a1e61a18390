package process

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestRestoredDataDir: an operator restores an older copy of the data directory, but keeps newer hint files. Hints speed up
// the replay of the log: they say which version of a key each entry has replaced. The node must not use the hints of lost
// entries for new entries with the same indexes.
func TestRestoredDataDir(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1})
	cl, dir := c.Client(), c.Node(0).DataDir
	start := func() {
		c.StartNode(0)
		c.WaitHealthy(cluster.WaitTimeout)
	}

	ctx := t.Context()
	const keys = 2000
	forEachKey := func(do func(key string) error) {
		t.Helper()
		errs := make([]error, keys)
		var calls sync.WaitGroup
		for i := range keys {
			calls.Go(func() { errs[i] = do(fmt.Sprint("k", i)) })
		}
		calls.Wait()
		if err := errors.Join(errs...); err != nil {
			t.Fatal(err)
		}
	}
	put := func(key string) error { _, err := cl.Put(ctx, key, []byte("v")); return err }

	forEachKey(put)
	c.Stop(0)
	older := t.TempDir()
	if err := os.CopyFS(older, os.DirFS(dir)); err != nil {
		t.Fatal(err)
	}
	restoreOlder := func() {
		if err := errors.Join(os.RemoveAll(dir), os.CopyFS(dir, os.DirFS(older))); err != nil {
			t.Fatal(err)
		}
	}

	// Hints are written in the background and deleted by checkpoints, so a killed node may have none.
	var paths []string
	for attempt := 1; len(paths) == 0; attempt++ {
		if attempt > 5 {
			t.Fatal("the killed node never had hint files")
		}
		restoreOlder()
		start()
		cl = c.Client()
		forEachKey(put)
		c.Stop(0)
		start()
		forEachKey(put)
		c.Kill(0)
		paths, _ = filepath.Glob(filepath.Join(dir, "shard-*", "data.db.hints-*")) // the pattern is valid
	}

	hints := make(map[string][]byte)
	for _, path := range paths {
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		hints[path] = content
	}
	restoreOlder()
	for path, content := range hints {
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}

	start()
	cl = c.Client() // the earlier clients have seen revisions that are lost
	forEachKey(func(key string) error { _, err := cl.Delete(ctx, key); return err })
	forEachKey(put)
	c.Kill(0)
	start()
	forEachKey(func(key string) error {
		kv, err := cl.Get(ctx, key)
		if err == nil && kv.Version != 1 {
			err = fmt.Errorf("%s has version %d after a deletion and a put", key, kv.Version)
		}
		return err
	})
	checkDisk(t, cl)
}
