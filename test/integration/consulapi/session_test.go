package consulapi

import (
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// tryLock tries to acquire a key for a session, and returns "true" or "false".
func (a *agent) tryLock(t *testing.T, key, session string) string {
	t.Helper()
	return a.put(t, "/kv/"+key+"?acquire="+session, session)
}

// TestLock: a key is locked by one session at a time. Writes do not release it, and reads show its session.
func TestLock(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	first, second := a.createSession(t, `{"LockDelay":"1ms","TTL":"10s"}`), a.createSession(t, "")
	for _, c := range []struct{ path, want string }{
		{"a?acquire=" + first, "true"}, {"a?acquire=" + second, "false"}, {"a?acquire=" + first, "true"}, {"a?release=" + second, "false"},
		{"a", "true"}, {"a?acquire=" + second, "false"}, {"a?release=" + first, "true"}, {"a?release=" + first, "false"}, {"a?acquire=" + second, "true"},
	} {
		if got := a.put(t, "/kv/"+c.path, "v"); got != c.want {
			t.Fatalf("%s: %s, want %s", c.path, got, c.want)
		}
	}
	if e := a.getEntry(t, "a"); e.LockIndex != 2 || e.Session != second || string(e.Value) != "v" {
		t.Errorf("%+v, want the second lock, of %s", e, second)
	}
}

// TestLockWithFlags: locking a key stores its flags, by which Go's client recognizes its locks.
func TestLockWithFlags(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	s := a.createSession(t, "")
	a.put(t, "/kv/a?flags=3304740253564472344&acquire="+s, "v")
	if e := a.getEntry(t, "a"); e.Flags != 3304740253564472344 || e.Session != s {
		t.Errorf("%+v", e)
	}
}

// TestConcurrentLocks: if many sessions try to lock a key at the same time, one gets it, and the others get "false".
// After an error, or if all got "false", clients would wait for long.
func TestConcurrentLocks(t *testing.T) {
	t.Parallel()
	a := startAgent(t)

	const callers = 16
	responses := make([]string, callers)
	var calls sync.WaitGroup
	for i := range callers {
		s := a.createSession(t, "")
		calls.Go(func() {
			got, err := a.tryCall(t.Context(), http.MethodPut, "/kv/a?acquire="+s, s)
			responses[i] = got.body
			if err != nil {
				responses[i] = err.Error()
			}
		})
	}
	calls.Wait()

	count := map[string]int{}
	for _, text := range responses {
		count[text]++
	}
	if count["true\n"] != 1 || count["false\n"] != callers-1 {
		t.Errorf("the responses are %v", count)
	}
}

// TestLockDelay: after a session is destroyed, its keys cannot be locked for the lock delay. A delay below a second
// counts as none.
func TestLockDelay(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	next := a.createSession(t, "")
	for i, c := range []struct{ delay, want string }{{`"1ms"`, "true"}, {"1000000", "true"}, {`"15s"`, "false"}, {"15", "false"}, {`"1s"`, "false"}} {
		key := fmt.Sprint("a", i)
		s := a.createSession(t, `{"LockDelay":`+c.delay+`}`)
		if got := a.tryLock(t, key, s); got != "true" {
			t.Fatalf("lock of a free key: %s", got)
		}

		index := a.getEntry(t, key).ModifyIndex
		pending := a.startBlockingRead(t, "/kv/"+key, index)
		destroyed := time.Now()
		a.put(t, "/session/destroy/"+s, "")
		if e := a.getEntry(t, key); e.Session != "" || string(e.Value) != s || e.ModifyIndex != index {
			t.Errorf("after the end of its session, the key is %+v", e)
		}
		if got := pending.awaitResponse(t).wantStatus(t, http.StatusOK); got.index(t) <= index {
			t.Errorf("the index was %d, and is %d after the lock has ended", index, got.index(t))
		}

		// On a busy host, the shortest delay may really have elapsed.
		got := a.tryLock(t, key, next)
		elapsed := c.delay == `"1s"` && time.Since(destroyed) >= time.Second
		if got != c.want && !elapsed {
			t.Errorf("with the delay %s, another session gets %s, want %s", c.delay, got, c.want)
		}
		if c.delay != `"1s"` {
			continue
		}
		poll.Eventually(t, callTimeout, 20*time.Millisecond, poll.True("the end of the delay", func() bool { return a.tryLock(t, key, next) == "true" }))
	}
}

// TestWaitAfterUnlock: a blocking read that waits for the end of a lock returns immediately if the lock has ended before,
// although the key itself was not written.
func TestWaitAfterUnlock(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	s := a.createSession(t, "")
	a.tryLock(t, "a", s)
	held := a.get(t, "/kv/a").index(t)
	a.put(t, "/session/destroy/"+s, "")
	free := a.startBlockingRead(t, "/kv/a", held).awaitResponse(t).index(t)
	if got := a.get(t, fmt.Sprintf("/kv/a?wait=20ms&index=%d", free)).index(t); got != free {
		t.Errorf("the index was %d, and is %d after a wait without a change", free, got)
	}
}

// TestSessionDeletesKeys: if a session with the behavior "delete" ends, the keys that it has locked are deleted.
func TestSessionDeletesKeys(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	s := a.createSession(t, `{"Behavior":"delete","LockDelay":"1ms"}`)
	a.tryLock(t, "a", s)
	a.put(t, "/kv/a?flags=3", "written by others")
	a.tryLock(t, "released", s)
	a.put(t, "/kv/released?release="+s, "")
	a.put(t, "/session/destroy/"+s, "")
	a.get(t, "/kv/a").wantStatus(t, http.StatusNotFound)
	a.get(t, "/kv/released").wantStatus(t, http.StatusOK)
	if got := a.tryLock(t, "a", a.createSession(t, "")); got != "true" {
		t.Errorf("another session gets %s", got)
	}
}

// TestSessionTTL: a session exists for twice its TTL after each renewal, as in Consul, because programs rely on it.
func TestSessionTTL(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	s := a.createSession(t, `{"TTL":"10s","Name":"leader","LockDelay":0}`)
	kv, err := a.kvdClient(t).Get(t.Context(), "{consul/dc1}e"+s)
	if err != nil {
		t.Fatal(err)
	}
	lease, err := a.kvdClient(t).LeaseState(t.Context(), kv.Lease)
	if err != nil || lease.TTL != 20*time.Second {
		t.Errorf("the lease of a session with a TTL of 10 s has %v, %v", lease.TTL, err)
	}

	var sessions []struct {
		ID, Name, Node, Behavior, TTL string
		LockDelay                     time.Duration
		NodeChecks, ServiceChecks     []string
		CreateIndex, ModifyIndex      uint64
	}
	a.call(t, http.MethodPut, "/session/renew/"+s, "").wantStatus(t, http.StatusOK).decodeInto(t, &sessions)
	if len(sessions) != 1 || sessions[0].ID != s || sessions[0].Name != "leader" || sessions[0].TTL != "10s" ||
		sessions[0].Node != "n1" || sessions[0].CreateIndex == 0 {
		t.Errorf("a renewal returned %+v", sessions)
	}

	for _, path := range []string{"info/" + s, "list", "node/n1"} {
		a.get(t, "/session/"+path).wantStatus(t, http.StatusOK).decodeInto(t, &sessions)
		if len(sessions) != 1 || sessions[0].ID != s {
			t.Errorf("session/%s: %+v", path, sessions)
		}
	}
	for _, path := range []string{"info/" + s + "0", "node/n2"} {
		a.get(t, "/session/"+path).wantStatus(t, http.StatusOK).decodeInto(t, &sessions)
		if len(sessions) != 0 {
			t.Errorf("session/%s: %+v", path, sessions)
		}
	}
}

// TestSessionExpires: a session that is not renewed ends, and so does its lock. Blocking reads return then.
func TestSessionExpires(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	s := a.createSession(t, `{"TTL":"1s","LockDelay":"1ms"}`)
	a.tryLock(t, "a", s)
	a.startBlockingRead(t, "/kv/a", a.getEntry(t, "a").ModifyIndex).awaitResponse(t).wantStatus(t, http.StatusOK)
	if got := a.tryLock(t, "a", a.createSession(t, "")); got != "true" {
		t.Errorf("another session gets %s", got)
	}
	a.call(t, http.MethodPut, "/session/renew/"+s, "").wantStatus(t, http.StatusNotFound, "Session id")
}
