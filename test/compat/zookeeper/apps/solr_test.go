package apps

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

const (
	collection = "books"
	// writeInterval is the pause of a writer between its requests.
	writeInterval = 200 * time.Millisecond
)

// TestSolrCloud: two Solr nodes keep accepting writes while each kvd node is killed, and after the Solr node with the Overseer is
// killed. No acknowledged write is lost, and Solr reports its ZooKeeper as green whenever all kvd nodes are up.
//
// Documents depend on the shard leader election. Aliases are stored in a znode, and pass through the Overseer's queue.
func TestSolrCloud(t *testing.T) {
	c := cluster.Start(t, cluster.Options{ZooKeeper: true})
	s := &solrCloud{application: newApplication(t), addrs: loopback.Free(t, 2)}
	for _, addr := range s.addrs {
		s.startNode(addr, c.ZooKeeperEndpoints())
	}
	s.await("both Solr nodes", func() error {
		status, err := s.clusterStatus(s.addrs[0])
		if err == nil && len(status.LiveNodes) != len(s.addrs) {
			return fmt.Errorf("live nodes: %q", status.LiveNodes)
		}
		return err
	})
	// Creating the collection may outlast a request, so awaitHealthy decides whether it has succeeded.
	err := s.request(s.addrs[0], "admin/collections?action=CREATE&numShards=1&replicationFactor=2&name="+collection, "", new(any))
	if err != nil {
		t.Log(err)
	}
	s.awaitHealthy()
	s.checkNoErrorsLogged()

	documents := s.startWriter(func(addr, id string) error {
		return s.request(addr, collection+"/update", fmt.Sprintf(`[{"id": %q}]`, id), new(any))
	})
	aliases := s.startWriter(func(addr, id string) error {
		return s.request(addr, "admin/collections?action=CREATEALIAS&collections="+collection+"&name="+id, "", new(any))
	})
	awaitWrites := func() {
		now := time.Now()
		s.await("a document", func() error { return documents.succeededSince(now) })
		s.await("an alias", func() error { return aliases.succeededSince(now) })
	}
	awaitWrites()
	killEachNode(t, c, awaitWrites, s.awaitHealthy)

	overseer, survivor := s.findOverseer()
	s.kill(overseer)
	killed := time.Now()
	awaitWrites()
	t.Logf("writes succeed %v after the kill of the Overseer", time.Since(killed).Round(100*time.Millisecond))
	documents.stop()
	aliases.stop()
	s.awaitGreen(survivor)
	documents.checkStored(t, "documents", s.listDocuments(survivor))
	aliases.checkStored(t, "aliases", s.listAliases(survivor))
}

// solrCloud is a cluster of Solr nodes. The name of a process is its address.
type solrCloud struct {
	*application
	addrs []string
}

func (s *solrCloud) startNode(addr string, zookeeper []string) {
	s.t.Helper()
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		s.t.Fatal(err)
	}
	dir := s.t.TempDir()
	s.start(addr, []string{
		"SOLR_JAVA_HOME=" + filepath.Join(installDir, "lib/jvm"), "SOLR_HEAP=256m", "GC_TUNE=" + strings.Join(cheapJVM, " "),
		"SOLR_JETTY_HOST=" + host, "SOLR_HOST=" + host, "SOLR_PORT=" + port, "STOP_PORT=-1", "SOLR_SECURITY_MANAGER_ENABLED=false",
		"SOLR_HOME=" + dir, "SOLR_LOGS_DIR=" + s.t.TempDir(), "SOLR_PID_DIR=" + dir, "TMPDIR=" + s.t.TempDir(),
		"ZK_HOST=" + strings.Join(zookeeper, ","), fmt.Sprint("ZK_CLIENT_TIMEOUT=", sessionTimeout.Milliseconds()),
	}, filepath.Join(installDir, "libexec/apache-solr/bin/solr"), "start", "-f", "--force") // --force allows root
}

func (s *solrCloud) request(addr, path, body string, result any) error {
	return request(s.t.Context(), "http://"+addr+"/solr/"+path, body, result)
}

type solrStatus struct {
	LiveNodes   []string `json:"live_nodes"`
	Collections map[string]struct {
		Shards map[string]struct {
			Replicas map[string]struct{ State string }
		}
	}
}

func (s *solrCloud) clusterStatus(addr string) (solrStatus, error) {
	var res struct{ Cluster solrStatus }
	err := s.request(addr, "admin/collections?action=CLUSTERSTATUS", "", &res)
	return res.Cluster, err
}

// awaitHealthy waits until all replicas are active, and each Solr node reports its ZooKeeper as green.
func (s *solrCloud) awaitHealthy() {
	s.t.Helper()
	s.await("active replicas", func() error {
		status, err := s.clusterStatus(s.addrs[0])
		if err != nil {
			return err
		}

		active := 0
		for _, replica := range status.Collections[collection].Shards["shard1"].Replicas {
			if replica.State == "active" {
				active++
			}
		}
		if active != len(s.addrs) {
			return fmt.Errorf("status %+v", status)
		}
		return nil
	})

	for _, addr := range s.addrs {
		s.awaitGreen(addr)
	}
}

// awaitGreen waits until the ZooKeeper status page of a Solr node is green, and shows no errors.
func (s *solrCloud) awaitGreen(addr string) {
	s.t.Helper()
	s.await("a green ZooKeeper status", func() error {
		var res struct {
			ZKStatus struct {
				Status, Mode string
				Errors       []string
			}
		}
		if err := s.request(addr, "admin/zookeeper/status", "", &res); err != nil {
			return err
		}
		if got := res.ZKStatus; got.Status != "green" || got.Mode != "ensemble" || len(got.Errors) > 0 {
			return fmt.Errorf("status %+v", got)
		}
		return nil
	})
}

// findOverseer returns the addresses of the node with the Overseer and of the other node.
func (s *solrCloud) findOverseer() (overseer, other string) {
	s.t.Helper()
	var res struct{ Leader string }
	s.await("the Overseer", func() error { return s.request(s.addrs[0], "admin/collections?action=OVERSEERSTATUS", "", &res) })
	i := slices.Index(s.addrs, strings.TrimSuffix(res.Leader, "_solr"))
	if i < 0 {
		s.t.Fatalf("the Overseer is on %q, want one of %q", res.Leader, s.addrs)
	}
	return s.addrs[i], s.addrs[1-i]
}

func (s *solrCloud) listDocuments(addr string) (ids []string) {
	s.t.Helper()
	var res struct {
		Response struct{ Docs []struct{ ID string } }
	}
	s.await("a commit", func() error { return s.request(addr, collection+"/update?commit=true", "[]", new(any)) })
	s.await("the documents", func() error { return s.request(addr, collection+"/select?q=*:*&fl=id&rows=100000", "", &res) })
	for _, doc := range res.Response.Docs {
		ids = append(ids, doc.ID)
	}
	return ids
}

func (s *solrCloud) listAliases(addr string) (names []string) {
	s.t.Helper()
	var res struct{ Aliases map[string]string }
	s.await("the aliases", func() error { return s.request(addr, "admin/collections?action=LISTALIASES", "", &res) })
	for name := range res.Aliases {
		names = append(names, name)
	}
	return names
}

// writer sends writes with new ids to the Solr nodes in turn.
type writer struct {
	stop func() // returns when no write is in flight

	mu           sync.Mutex // guards the fields below
	acknowledged []string
	lastStart    time.Time // latest start time of an acknowledged write
	failed       int
	lastError    error
}

func (s *solrCloud) startWriter(write func(addr, id string) error) *writer {
	ctx, cancel := context.WithCancel(s.t.Context())
	var running sync.WaitGroup
	w := &writer{stop: func() {
		cancel()
		running.Wait()
	}}
	s.t.Cleanup(w.stop)
	running.Go(func() {
		for n := 0; notify.Pause(ctx, writeInterval) == nil; n++ {
			id, start := fmt.Sprint("id", n), time.Now()
			w.record(id, start, write(s.addrs[n%len(s.addrs)], id))
		}
	})
	return w
}

func (w *writer) record(id string, start time.Time, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err != nil {
		w.failed++
		w.lastError = err
		return
	}
	w.acknowledged = append(w.acknowledged, id)
	w.lastStart = start
}

// succeededSince returns an error unless a write that began after a point in time was acknowledged.
func (w *writer) succeededSince(since time.Time) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.lastStart.Before(since) {
		return fmt.Errorf("no write was acknowledged; last error: %w", w.lastError)
	}
	return nil
}

// checkStored fails the test if an acknowledged write is missing. The writer has been stopped.
func (w *writer) checkStored(t *testing.T, kind string, stored []string) {
	t.Helper()
	t.Logf("%s: %d acknowledged, %d failed, %d stored", kind, len(w.acknowledged), w.failed, len(stored))
	lost := slices.DeleteFunc(slices.Clone(w.acknowledged), func(id string) bool { return slices.Contains(stored, id) })
	if len(lost) > 0 {
		t.Errorf("acknowledged %s are lost: %q", kind, lost)
	}
}
