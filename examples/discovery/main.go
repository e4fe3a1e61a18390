// Discovery registers an instance of a service under a lease, or watches the list of live instances.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"maps"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

const (
	// The {tag} keeps all instances on one shard, so the watch does not involve the others.
	prefix = "{services/web}/"
	// sessionTTL is how long a crashed instance stays listed.
	sessionTTL = 5 * time.Second
	retryDelay = time.Second
)

func main() {
	endpoint := flag.String("endpoint", "127.0.0.1:7400", "client address of a node")
	addr := flag.String("register", "", "register this address instead of watching")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, os.Stdout, *endpoint, *addr); err != nil {
		log.Fatal(err)
	}
}

// run registers addr, or watches if it is empty, until ctx is canceled. The client handles node failures by itself, but
// the application has to start over if its lease expires or the history that its watch needs is compacted.
func run(ctx context.Context, out io.Writer, endpoint, addr string) error {
	c, err := client.New(client.Config{Endpoints: []string{endpoint}})
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	for {
		if addr != "" {
			err = register(ctx, c, addr)
		} else {
			err = watch(ctx, c, out)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(retryDelay):
			log.Printf("starting over after: %v", err)
		}
	}
}

// register keeps addr listed until ctx is canceled or the session is lost. The session renews the lease in the
// background, and closing it deletes the key.
func register(ctx context.Context, c *client.Client, addr string) (err error) {
	session, err := concurrency.NewSession(c, concurrency.TTL(sessionTTL))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, session.Close(context.WithoutCancel(ctx))) }()
	lease, err := session.Lease(ctx)
	if err != nil {
		return err
	}
	if _, err := c.Put(ctx, prefix+addr, nil, client.WithLease(lease)); err != nil {
		return err
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-session.Done():
		return session.Err()
	}
}

// watch prints the live instances after every change. Initial delivers a snapshot and then all later changes, without a gap.
func watch(ctx context.Context, c *client.Client, out io.Writer) error {
	live := make(map[string]bool)
	for update, err := range c.Watch(ctx, client.Prefix(prefix), client.Initial()) {
		if err != nil {
			return err
		}

		for _, event := range update.Events {
			addr := strings.TrimPrefix(event.KV.Key, prefix)
			if event.Deleted {
				delete(live, addr)
			} else {
				live[addr] = true
			}
		}

		// Revision is 0 while the snapshot is incomplete.
		if update.Revision != 0 {
			fmt.Fprintln(out, "instances:", slices.Sorted(maps.Keys(live)))
		}
	}
	return ctx.Err()
}
