package main

import (
	"context"
	"errors"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/server/kvdtest"
)

// TestCheckout: the first order takes the only item and pushes a job. The second writes nothing. The worker ships the first.
func TestCheckout(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cluster := kvdtest.Start(t, kvdtest.Shards(4))
	ctx, c := t.Context(), cluster.Client()
	_, err := c.Put(ctx, "stock/tea", []byte("1"))
	check(err)

	var out strings.Builder
	check(run(ctx, cluster.Endpoints()[0], "17", false, &out))
	check(run(ctx, cluster.Endpoints()[0], "18", false, &out))
	if want := "placed order 17\nsold out\n"; out.String() != want {
		t.Errorf("got the output %q, want %q", out.String(), want)
	}

	var state []string
	for _, prefix := range []string{"orders/", "stock/"} {
		for kv, err := range c.Range(ctx, client.Prefix(prefix)) {
			check(err)
			state = append(state, kv.Key+"="+string(kv.Value))
		}
	}
	shipping := concurrency.NewQueue(c, "shipping")
	for job, err := range shipping.WaitingMessages(ctx) {
		check(err)
		state = append(state, "job "+string(job.Value))
	}
	if want := []string{"orders/17=1 tea", "stock/tea=0", "job 17"}; !slices.Equal(state, want) {
		t.Errorf("got %q, want %q", state, want)
	}

	changes := c.Watch(ctx, client.Prefix("orders/"))
	workerCtx, stop := context.WithCancel(ctx)
	defer stop()
	stopped := make(chan error, 1)
	go func() { stopped <- run(workerCtx, cluster.Endpoints()[0], "17", true, io.Discard) }()
	for update, err := range changes {
		check(err)
		if len(update.Events) > 0 {
			break
		}
	}
	stop()
	check(<-stopped)

	order, err := c.Get(ctx, "orders/17")
	check(err)
	if string(order.Value) != "shipped" {
		t.Errorf("the order is %q, want shipped", order.Value)
	}
	for job, err := range shipping.WaitingMessages(ctx) {
		t.Errorf("got the job %q and error %v, want an empty queue", job.Value, err)
	}
}

// TestReadme: the README's Go code is part of this program.
func TestReadme(t *testing.T) {
	readme, readmeErr := os.ReadFile("../../README.md")
	source, sourceErr := os.ReadFile("main.go")
	if err := errors.Join(readmeErr, sourceErr); err != nil {
		t.Fatal(err)
	}

	listings := regexp.MustCompile("(?s)```go\n(.+?)```").FindAllStringSubmatch(string(readme), -1)
	if len(listings) == 0 {
		t.Fatal("the README has no Go code")
	}
	for _, listing := range listings {
		if !strings.Contains(string(source), listing[1]) {
			t.Errorf("main.go does not contain the README's listing:\n%s", listing[1])
		}
	}
}
