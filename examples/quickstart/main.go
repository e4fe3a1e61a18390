// Quickstart is the README's queue worker. It stores each job in the key "report", with a fenced write under a lock.
// It exits at the first error; examples/recipes has a worker that outlasts outages.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"syscall"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

func main() {
	endpoint := flag.String("endpoint", "127.0.0.1:7400", "client address of a node")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, *endpoint, os.Stdout); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, endpoint string, out io.Writer) (err error) {
	c, err := client.New(client.Config{Endpoints: []string{endpoint}})
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()

	session, err := concurrency.NewSession(c)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, session.Close(ctx)) }()

	for {
		err := runNextJob(ctx, c, session)
		if errors.Is(ctx.Err(), context.Canceled) {
			return nil // Ctrl-C is the normal way to stop
		}
		if err != nil {
			return err
		}
		fmt.Fprintln(out, "stored a report")
	}
}

func runNextJob(ctx context.Context, c *client.Client, session *concurrency.Session) error {
	jobs := session.Queue("jobs")
	job, err := jobs.Pop(ctx)
	if err != nil {
		return err
	}
	return jobs.Do(ctx, job, func(ctx context.Context) error {
		return session.Mutex("editor").Do(ctx, func(ctx context.Context, token uint64) error {
			_, err := c.Put(ctx, "report", job.Value, client.WithFence("editor", token))
			return err
		})
	})
}
