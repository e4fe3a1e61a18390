//go:build languages

package languages

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// These programs keep adding 1 to a key under the lock of the same name, with a plain read and a plain write. Their arguments
// are the name and an endpoint.
const (
	pythonHolder = `
import math, sys, kvd
name, client = sys.argv[1], kvd.Client(sys.argv[2:])
while True:
    try:
        with client.hold(name, ttl=3, wait=math.inf):
            client.put(name, str(int(client.get(name).text) + 1))
    except kvd.Error as error:
        print(error, file=sys.stderr)`

	asyncioHolder = `
import asyncio, math, sys, kvd
name, client = sys.argv[1], kvd.AsyncClient(sys.argv[2:])
async def main():
    while True:
        try:
            async with client.hold(name, ttl=3, wait=math.inf):
                await client.put(name, str(int((await client.get(name)).text) + 1))
        except kvd.Error as error:
            print(error, file=sys.stderr)
asyncio.run(main())`

	typeScriptHolder = `
import { Client } from "../typescript/lib/kvd.js";
const [name, endpoint] = process.argv.slice(1);
const client = new Client([endpoint]);
for (;;) {
  await client.hold(name, { ttl: 3, wait: Infinity }, async () => {
    await client.put(name, String(Number((await client.get(name)).text) + 1));
  }).catch((error) => console.error(error.message));
}`
)

// A holderFault costs a holder its lock between its read and its write.
type holderFault string

const (
	// stalledHolder is suspended during its read, until its lock has expired.
	stalledHolder holderFault = "stalled holder"
	// delayedWrite arrives after the lock has expired, because the holder was partitioned from the cluster.
	delayedWrite holderFault = "delayed write"
	// evictedHolder writes before a renewal can tell it of a forced release.
	evictedHolder holderFault = "evicted holder"
)

// TestScenarioLocks: in each client, a function that reads and then writes under a lock loses no update, although it passes no
// fence. If its proxy drops the fences, the same check finds a lost update. Use "make test-recipes".
func TestScenarioLocks(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Nodes: 3, Shards: 3})
	programs := map[string][]string{
		"python":     {debianPython, "-B", "-c", pythonHolder},
		"asyncio":    {debianPython, "-B", "-c", asyncioHolder},
		"typescript": {"node", "--input-type=module", "-e", typeScriptHolder},
	}
	for language, command := range programs {
		t.Run(language, func(t *testing.T) {
			h := startHolders(t, c, command, false /* dropsFences */)
			for _, fault := range []holderFault{stalledHolder, delayedWrite, evictedHolder} {
				h.inject(fault)
				if err := h.checkUpdates(); err != nil {
					t.Fatalf("%s: %v", fault, err)
				}
			}
		})
		t.Run(language+" without fences", func(t *testing.T) {
			h := startHolders(t, c, command, true /* dropsFences */)
			h.inject(delayedWrite)
			if h.checkUpdates() == nil {
				t.Error("got no lost update, want one")
			}
		})
	}
}

// holders are two processes that compete for one lock. The victim reaches the cluster through ServeHTTP.
type holders struct {
	t           *testing.T
	name        string // of the lock and the key
	admin       *client.Client
	node        *httputil.ReverseProxy
	dropsFences bool
	victim      *exec.Cmd

	// nextRead and nextWrite each hand one request for the key to inject.
	nextRead, nextWrite chan heldRequest
	isPartitioned       atomic.Bool
}

// A heldRequest waits in the proxy: a read after the node has responded, and a write before the node gets it.
type heldRequest struct {
	proceed chan struct{}
	done    chan struct{}
}

func startHolders(t *testing.T, c *cluster.Cluster, command []string, dropsFences bool) *holders {
	h := &holders{
		t:           t,
		name:        t.Name(),
		admin:       c.Connect(client.Config{Timeout: progressTimeout}),
		node:        httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: c.Node(0).HTTPAddr}),
		dropsFences: dropsFences,
		nextRead:    make(chan heldRequest),
		nextWrite:   make(chan heldRequest),
	}
	h.node.ErrorLog = log.New(io.Discard, "", 0)
	_, err := h.admin.Put(t.Context(), h.name, []byte("0"))
	h.check(err)

	proxy := httptest.NewServer(h)
	t.Cleanup(proxy.Close)
	h.victim = h.start(command, proxy.URL)
	h.start(command, httpEndpoints(c)[1])
	return h
}

func (h *holders) start(command []string, endpoint string) *exec.Cmd {
	program := exec.CommandContext(h.t.Context(), command[0], slices.Concat(command[1:], []string{h.name, endpoint})...)
	program.Dir = example(h.t, "../client/python")
	program.Stderr = new(strings.Builder)
	h.check(program.Start())
	h.t.Cleanup(func() {
		_ = program.Wait()
		h.t.Logf("errors of the holder at %s:\n%s", endpoint, program.Stderr)
	})
	return program
}

func (h *holders) check(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

func (h *holders) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if h.isPartitioned.Load() {
		panic(http.ErrAbortHandler)
	}
	if h.dropsFences {
		query := r.URL.Query()
		query.Del("fence")
		r.URL.RawQuery = query.Encode()
	}
	if !strings.HasPrefix(r.URL.Path, "/v1/keys") {
		h.node.ServeHTTP(w, r)
		return
	}

	// The request reaches the node even if its client has given up by then.
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return
	}
	r = r.WithContext(h.t.Context())
	r.Body = io.NopCloser(bytes.NewReader(body))

	held := heldRequest{proceed: make(chan struct{}), done: make(chan struct{})}
	defer close(held.done)
	response := httptest.NewRecorder()
	if r.Method == http.MethodGet {
		h.node.ServeHTTP(response, r)
		h.offer(h.nextRead, held)
	} else {
		// A retry may already have been applied.
		if r.Header.Get("Idempotency-Retry") == "" {
			h.offer(h.nextWrite, held)
		}
		h.node.ServeHTTP(response, r)
	}
	maps.Copy(w.Header(), response.Header())
	w.WriteHeader(response.Code)
	_, _ = response.Body.WriteTo(w)
}

// offer holds a request if inject is waiting for one.
func (h *holders) offer(next chan<- heldRequest, held heldRequest) {
	select {
	case next <- held:
	default:
		return
	}
	select {
	case <-held.proceed:
	case <-h.t.Context().Done():
	}
}

func (h *holders) catch(next <-chan heldRequest) heldRequest {
	h.t.Helper()
	select {
	case held := <-next:
		return held
	case <-time.After(progressTimeout):
		h.t.Fatal("the victim has not acquired the lock")
		return heldRequest{}
	}
}

// inject lets the victim continue only after its successor has written. It returns once the victim has the lock again.
func (h *holders) inject(fault holderFault) {
	var held heldRequest
	switch fault {
	case stalledHolder:
		held = h.catch(h.nextRead)
		h.check(h.victim.Process.Signal(syscall.SIGSTOP))
	case delayedWrite:
		held = h.catch(h.nextWrite)
		h.isPartitioned.Store(true)
	case evictedHolder:
		held = h.catch(h.nextWrite)
		h.isPartitioned.Store(true)
		if _, err := h.admin.ForceReleaseLock(h.t.Context(), h.name, 0 /* token */); !errors.Is(err, client.ErrNotHeld) {
			h.check(err)
		}
	}

	before := len(h.versions())
	poll.Eventually(h.t, progressTimeout, 50*time.Millisecond, func() error {
		if got := len(h.versions()) - before; got < 2 {
			return fmt.Errorf("%s: got %d writes of the successor, want 2", fault, got)
		}
		return nil
	})

	close(held.proceed)
	<-held.done
	h.isPartitioned.Store(false)
	h.check(h.victim.Process.Signal(syscall.SIGCONT))

	// The first read may be a retry of the one that was held.
	for range 2 {
		close(h.catch(h.nextRead).proceed)
	}
}

// versions returns the values of the key, oldest first.
func (h *holders) versions() (values []string) {
	for version, err := range h.admin.History(h.t.Context(), h.name) {
		h.check(err)
		values = append(values, string(version.Value))
	}
	slices.Reverse(values)
	return values
}

// checkUpdates succeeds if each write has added 1 to the one before it.
func (h *holders) checkUpdates() error {
	for i, value := range h.versions() {
		if value != strconv.Itoa(i) {
			return fmt.Errorf("write %d has stored %s: a former holder has overwritten its successor", i, value)
		}
	}
	return nil
}
