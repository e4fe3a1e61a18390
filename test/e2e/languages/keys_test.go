//go:build languages

package languages

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/issuedkey"
	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// A writer repeats a round of writes until the key "stop" exists, counts the rounds in the key with its name, and prints their number.
// A write that is applied twice makes the counts differ, or leaves a message or a lock behind.
var writerCommands = map[string][]string{
	"python": {debianPython, "-c", `
import os, sys, kvd
db, rounds = kvd.Client(sys.argv[1:]), 0
while not db.get("stop"):
    lock = db.lock("python", 600, int(os.environ["WAIT"]))
    db.push("orders", "")
    db.ack("orders", db.pop("orders", 30, visibility=600))
    db.increment("python")
    db.unlock(lock)
    rounds += 1
print(rounds)`},

	"asyncio": {debianPython, "-c", `
import asyncio, os, sys, kvd
db, wait = kvd.AsyncClient(sys.argv[1:]), int(os.environ["WAIT"])
async def write(own):
    rounds = 0
    while not await db.get("stop"):
        lock = await db.lock("asyncio" if wait else own, 600, wait)
        await db.increment("asyncio")
        await db.unlock(lock)
        await db.push("orders", "")
        await db.ack("orders", await db.pop("orders", 30, visibility=600))
        rounds += 1
    return rounds
async def main():
    async with db:
        print(sum(await asyncio.gather(write("a"), write("b"), write("c"))))
asyncio.run(main())`},

	"typescript": {"node", "--input-type=module", "-e", `
import { Client } from "./kvd.mjs";
const db = new Client(process.argv.slice(1));
let rounds = 0;
for (; !(await db.get("stop")); rounds++) {
  const lock = await db.lock("typescript", 600, Number(process.env.WAIT));
  await db.push("orders", "");
  await db.ack("orders", await db.pop("orders", { wait: 30, visibility: 600 }));
  await db.increment("typescript");
  await db.unlock(lock);
}
console.log(rounds);`},
}

// writer is a running program of writerCommands, which loses the first successful response to each write.
type writer struct {
	name           string
	program        *exec.Cmd
	proxies        *lossyProxies
	stdout, stderr strings.Builder
}

type writers struct {
	t      *testing.T
	client *client.Client
	all    []*writer
}

// startWriters starts all writers with the given single-file clients. They wait for their locks for up to lockWait.
func startWriters(t *testing.T, c *cluster.Cluster, python, javaScript []byte, lockWait time.Duration) *writers {
	dir := t.TempDir()
	writeFile(t, filepath.Join(dir, "kvd.py"), python)
	writeFile(t, filepath.Join(dir, "kvd.mjs"), javaScript)

	ws := &writers{t: t, client: c.Client()}
	for name, command := range writerCommands {
		w := &writer{
			name:    name,
			program: exec.CommandContext(t.Context(), command[0], command[1:]...),
			proxies: &lossyProxies{cluster: c, dropped: map[string]bool{}},
		}
		for node := range 3 {
			w.program.Args = append(w.program.Args, w.proxies.start(t, node))
		}
		w.program.Dir = dir
		w.program.Env = append(w.program.Environ(), fmt.Sprint("WAIT=", lockWait.Seconds()))
		w.program.Stdout = &w.stdout
		w.program.Stderr = &w.stderr
		dumpStacksAtEnd(w.program)
		if err := w.program.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			_ = w.program.Wait()
			if t.Failed() {
				t.Logf("%s: %v\nstdout: %s\nstderr: %s\n%s", name, w.program.ProcessState, &w.stdout, &w.stderr, w.proxies.lastResponses())
			}
		})
		ws.all = append(ws.all, w)
	}
	return ws
}

func startCurrentWriters(t *testing.T, c *cluster.Cluster, lockWait time.Duration) *writers {
	return startWriters(t, c, singlePythonFile(t), []byte(readCheckoutFile(t, "client/typescript/lib/kvd.mjs")), lockWait)
}

// keys returns how many of its successful writes have had an issued key, and how many another one.
func (w *writer) keys() (issued, other int) {
	w.proxies.mu.Lock()
	defer w.proxies.mu.Unlock()
	for key := range w.proxies.dropped {
		if strings.HasPrefix(key, issuedkey.Prefix) {
			issued++
		} else if key != "" {
			other++
		}
	}
	return issued, other
}

// awaitWrites waits until each writer has made some more rounds with issued keys.
func (ws *writers) awaitWrites() {
	ws.t.Helper()
	const writes = 15
	var before []int
	for _, w := range ws.all {
		issued, _ := w.keys()
		before = append(before, issued)
	}

	poll.Eventually(ws.t, progressTimeout, 100*time.Millisecond, func() error {
		for i, w := range ws.all {
			issued, _ := w.keys()
			if got := issued - before[i]; got < writes {
				return fmt.Errorf("%s: got %d more writes with issued keys, want %d", w.name, got, writes)
			}
		}
		return nil
	})
}

// finish stops the writers, and checks that each write was applied once.
func (ws *writers) finish() {
	t := ws.t
	t.Helper()
	if _, err := ws.client.Put(t.Context(), "stop", nil); err != nil {
		t.Fatal(err)
	}
	for _, w := range ws.all {
		if err := w.program.Wait(); err != nil {
			t.Fatalf("%s: %v", w.name, err)
		}
		rounds, err := strconv.ParseInt(strings.TrimSpace(w.stdout.String()), 10, 64)
		if err != nil {
			t.Fatalf("%s: %v", w.name, err)
		}
		checkCounter(t, ws.client, w.name, rounds)
	}
	checkNothingLeft(t, ws.client)
}

// TestIssuedKeys: despite lost responses, the blocking, asyncio and TypeScript clients write exactly once, and use only issued keys.
func TestIssuedKeys(t *testing.T) {
	ws := startCurrentWriters(t, cluster.Start(t, cluster.Options{}), time.Minute)
	for range 3 {
		ws.awaitWrites()
	}
	ws.finish()
	for _, w := range ws.all {
		if _, other := w.keys(); other > 0 {
			t.Errorf("%s: got %d keys that need a memo, want none", w.name, other)
		}
	}
}

// startReleasedNodes starts a cluster of the latest release.
func startReleasedNodes(t *testing.T) *cluster.Cluster {
	c := cluster.New(t, cluster.Options{})
	for node := range 3 {
		c.Node(node).Program = cluster.BuildLatest(t)
		c.StartNode(node)
	}
	c.WaitHealthy(cluster.WaitTimeout)
	return c
}

func upgradeNode(c *cluster.Cluster, node int) {
	c.Stop(node)
	c.Node(node).Program = ""
	c.StartNode(node)
	c.WaitHealthy(cluster.WaitTimeout)
}

func finishUpgrade(t *testing.T, c *cluster.Cluster) {
	kvctl := filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl")
	run(t, t.TempDir(), kvctl, "--endpoints", strings.Join(c.Endpoints(), ","), "upgrade", "finish")
}

// readsOfReleasedPython prints what each kind of read returns, or the type of its error.
const readsOfReleasedPython = `
import sys, types, kvd
db = kvd.Client(sys.argv[1:])
db.lock("listed", ttl=3600, owner="hello", shared=True)
db.put("v", "hello")
db.put("large", "x" * 200_000)
for read in (
    lambda: db.get("v"),
    lambda: db.list("v").kvs[0],
    lambda: db.history("v")[0][1],
    lambda: next(iter(db.watch(key="v", initial=True)))[1],
    lambda: db.get_many(["v", "missing"])["v"],
    lambda: db.get_many(["v", "large"])["v"],
    lambda: db.get_and_put("v", "hello"),
    lambda: db.transact(lambda tx: tx.get("v")),
    lambda: types.SimpleNamespace(text=db.contenders("listed")[0].owner),
    lambda: types.SimpleNamespace(text=db.locks()["listed"][0].owner),
):
    try:
        print(read().text)
    except TypeError:
        print("TypeError")`

// TestReleasedClients: the clients of the latest release write exactly once through a rolling upgrade, and read the right values. Once
// that is finalized, the Python client fails instead of returning empty values.
func TestReleasedClients(t *testing.T) {
	c := startReleasedNodes(t)
	dir := t.TempDir()
	run(t, "../../..", "git", "archive", "--output", filepath.Join(dir, "clients.tar"), release.Previous.Commit, "client/python", "client/typescript/lib")
	run(t, dir, "tar", "-xf", "clients.tar")
	python := run(t, dir, "python3", "client/python/bundle.py")
	javaScript := run(t, dir, "cat", "client/typescript/lib/kvd.mjs")

	ws := startWriters(t, c, []byte(python), []byte(javaScript), time.Minute)
	for node := range 3 {
		upgradeNode(c, node)
		ws.awaitWrites()
	}
	ws.finish()

	writeFile(t, filepath.Join(dir, "kvd.py"), []byte(python))
	checkReads := func(want string) {
		t.Helper()
		got := strings.Fields(run(t, dir, debianPython, "-c", readsOfReleasedPython, "http://"+c.Node(0).HTTPAddr))
		if !slices.Equal(got, slices.Repeat([]string{want}, strings.Count(readsOfReleasedPython, "\n    lambda"))) {
			t.Errorf("the reads returned %q, want %s from each", got, want)
		}
	}
	checkReads("hello")
	finishUpgrade(t, c)
	checkReads("TypeError")
}

// TestClientsDuringUpgrade: the current clients write exactly once to nodes of the latest release and during a rolling upgrade.
func TestClientsDuringUpgrade(t *testing.T) {
	c := startReleasedNodes(t)
	ws := startCurrentWriters(t, c, 0 /* lockWait */) // a wait needs the current nodes
	ws.awaitWrites()

	for node := range 3 {
		upgradeNode(c, node)
		ws.awaitWrites()
	}

	finishUpgrade(t, c)
	ws.awaitWrites()
	ws.finish()
}
