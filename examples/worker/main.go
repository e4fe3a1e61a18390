// Worker runs a periodic job on whichever of its instances is the elected leader. Its writes carry a fencing token, so
// the cluster rejects writes from a former leader, even one that was paused and has not noticed its replacement.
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
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

const (
	election   = "worker"
	counterKey = "worker/jobs"
	// sessionTTL is how long a crashed leader blocks its successor.
	sessionTTL = 5 * time.Second
	retryDelay = time.Second
)

type worker struct {
	name     string
	interval time.Duration
	out      io.Writer
}

func main() {
	endpoint := flag.String("endpoint", "127.0.0.1:7400", "client address of a node")
	w := worker{out: os.Stdout}
	flag.StringVar(&w.name, "name", fmt.Sprint("worker-", os.Getpid()), "name of this instance")
	flag.DurationVar(&w.interval, "interval", time.Second, "time between jobs")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := w.run(ctx, *endpoint); err != nil {
		log.Fatal(err)
	}
}

// run campaigns until ctx is canceled. A lost session cannot be reused, so each attempt creates a new one.
func (w worker) run(ctx context.Context, endpoint string) error {
	c, err := client.New(client.Config{Endpoints: []string{endpoint}})
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	for {
		err := w.campaign(ctx, c)
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(retryDelay):
			log.Printf("campaigning again after: %v", err)
		}
	}
}

// campaign waits to be elected, and then runs jobs until an error occurs or ctx is canceled.
func (w worker) campaign(ctx context.Context, c *client.Client) (err error) {
	session, err := concurrency.NewSession(c, concurrency.TTL(sessionTTL))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, session.Close(context.WithoutCancel(ctx))) }()
	return session.Election(election).Lead(ctx, []byte(w.name), func(ctx context.Context, _ uint64) error {
		for {
			if err := w.runJob(ctx, c); err != nil {
				return err
			}
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-time.After(w.interval):
			}
		}
	})
}

// runJob claims the next job number. With the context of a former leader, it fails with client.ErrFenced.
func (w worker) runJob(ctx context.Context, c *client.Client) error {
	job, err := c.Increment(ctx, counterKey, 1)
	if err != nil {
		return err
	}
	fmt.Fprintf(w.out, "%s ran job %d\n", w.name, job)
	return nil
}
