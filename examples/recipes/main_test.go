package main

import (
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/server/kvdtest"
)

// TestPages: the manual shows the Go and Python recipes as they are tested.
func TestPages(t *testing.T) {
	read := func(path string) string {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return string(data)
	}
	for _, name := range []string{
		"sessions", "ratelimit", "worker", "leader", "config", "transfer", "checkout", "recurring", "ordered",
		"fanin", "result", "reconciler",
	} {
		_, code, _ := strings.Cut(read(name+".go"), "\n)\n\n")
		if !strings.Contains(read("../../docs/using/recipes.md"), "```go\n"+code+"```") {
			t.Errorf("%s.go differs from its listing in docs/using/recipes.md", name)
		}
		if !strings.Contains(read("../../docs/using/python.md"), read("../../client/python/recipes/"+name+".py")) {
			t.Errorf("%s.py differs from its listing in docs/using/python.md", name)
		}
	}
}

// TestLatePayment: a rejected payment stays rejected after the worker has failed, and the next worker returns the item.
func TestLatePayment(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx, c := t.Context(), kvdtest.Start(t).Client()
	session, err := concurrency.NewSession(c)
	check(err)
	defer session.Close(ctx)
	s := shop{client: c, timeouts: session.Queue("timeouts")}
	wantRejection := func() {
		t.Helper()
		if paid, err := s.payOrder(ctx, "17"); paid || err != nil {
			t.Fatalf("got %t (%v), want a rejected payment", paid, err)
		}
	}
	_, err = c.Put(ctx, "app/stock/tea", []byte("1"))
	check(err)
	check(s.placeOrder(ctx, "17", "tea", 0 /* timeout */))

	job, err := s.timeouts.Pop(ctx)
	check(err)
	wantRejection()
	check(s.timeouts.Nack(ctx, job.ID))
	wantRejection()

	job, err = s.timeouts.Pop(ctx)
	check(err)
	check(s.expireOrder(ctx, job))
	wantRejection()
	check(s.placeOrder(ctx, "18", "tea", time.Hour))
}

// TestSessions: an update does not recreate a session, and a load renews it only if less than half its TTL is left.
func TestSessions(t *testing.T) {
	ctx, c := t.Context(), kvdtest.Start(t).Client()
	if err := updateSession(ctx, c, "s", nil); !errors.Is(err, client.ErrNotFound) {
		t.Fatalf("update of a missing session: got %v, want ErrNotFound", err)
	}
	if err := createSession(ctx, c, "s", []byte("cart"), 20*time.Minute); err != nil {
		t.Fatal(err)
	}

	for range 3 {
		if data, err := loadSession(ctx, c, "s", time.Hour); err != nil || string(data) != "cart" {
			t.Fatalf("got %q (%v), want cart", data, err)
		}
	}
	if kv, err := c.Get(ctx, "s"); err != nil || kv.Version != 2 {
		t.Errorf("got version %d (%v), want 2 after one renewal", kv.Version, err)
	}
}
