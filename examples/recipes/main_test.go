package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/server/kvdtest"
	"github.com/kvd-io/kvd/test/harness/manual"
)

// TestPages: each recipe has a page, which shows it in each of its languages as it is tested.
func TestPages(t *testing.T) {
	read := func(path string) string {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return string(data)
	}
	files, err := filepath.Glob("../../client/python/recipes/*.py")
	if err != nil || len(files) == 0 {
		t.Fatalf("got the recipes %v (%v), want some", files, err)
	}

	const onlyInGo = "table"
	for _, file := range append(files, onlyInGo) {
		name := strings.TrimSuffix(filepath.Base(file), ".py")
		if name == "scenario" {
			continue
		}
		_, goCode, _ := strings.Cut(read(name+".go"), "\n)\n\n")
		want := []string{goCode}
		if name != onlyInGo {
			want = append(want, read(file), read("../../client/typescript/recipes/"+name+".ts"))
		}
		page := "docs/using/recipes/" + name + ".md"
		if got := manual.CodeBlocks(read("../../"+page), "go", "python", "ts"); !slices.Equal(got, want) {
			t.Errorf("%s has the listings\n%s\nwant\n%s", page, strings.Join(got, "\n"), strings.Join(want, "\n"))
		}
	}
}

// TestThrottle: the jobs beyond the limit are spread over the following windows.
func TestThrottle(t *testing.T) {
	c := kvdtest.Start(t).Client()
	for i, want := range []error{nil, nil, concurrency.Snooze(time.Hour), concurrency.Snooze(time.Hour), concurrency.Snooze(2 * time.Hour)} {
		if got := throttle(t.Context(), c, "rate", 2, time.Hour); fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("job %d: got %v, want %v", i+1, got, want)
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
	s := shop{client: c, timeouts: concurrency.NewQueue(c, "timeouts")}
	wantRejection := func() {
		t.Helper()
		if paid, err := s.payOrder(ctx, "17"); paid || err != nil {
			t.Fatalf("got %t (%v), want a rejected payment", paid, err)
		}
	}
	_, err := c.Put(ctx, "app/stock/tea", []byte("1"))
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
