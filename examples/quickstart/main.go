// Quickstart is the README's checkout and its worker. One fenced transaction takes an item from the stock, stores an order and pushes
// a job. It does not detect an order that is submitted twice; examples/recipes has a checkout that does.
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
	order := flag.String("order", "17", "ID of the order")
	worker := flag.Bool("worker", false, "ship orders until Ctrl-C, instead of placing one")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, *endpoint, *order, *worker, os.Stdout); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, endpoint, order string, worker bool, out io.Writer) (err error) {
	c, err := client.New(client.Config{Endpoints: []string{endpoint}})
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()

	if worker {
		fmt.Fprintln(out, "shipping orders until Ctrl-C; try: kvctl get 'orders/"+order+"'")
		return ship(ctx, c, concurrency.NewQueue(c, "shipping"))
	}

	session, err := concurrency.NewSession(c)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, session.Close(ctx)) }()

	switch err := checkout(ctx, c, session, order); {
	case errors.Is(err, client.ErrOutOfBounds):
		fmt.Fprintln(out, "sold out")
	case err != nil:
		return err
	default:
		fmt.Fprintln(out, "placed order", order)
	}
	return nil
}

func checkout(ctx context.Context, c *client.Client, session *concurrency.Session, order string) error {
	shipping := concurrency.NewQueue(c, "shipping")
	return session.Mutex("carts/alice").Do(ctx, func(ctx context.Context, _ uint64) error {
		_, err := c.Transact(ctx, func(tx *client.Tx) error { // commits only while the lock is held
			return errors.Join(
				tx.Increment("stock/tea", -1, client.Min(0)), // a counter with a floor
				tx.Put("orders/"+order, []byte("1 tea")),     // state
				shipping.PushTx(tx, []byte(order)),           // a job
			)
		})
		return err
	})
}

func ship(ctx context.Context, c *client.Client, jobs *concurrency.Queue) error {
	return jobs.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		_, err := c.Transact(ctx, func(tx *client.Tx) error {
			return errors.Join(tx.Put("orders/"+string(job.Value), []byte("shipped")), jobs.AckTx(tx, job.ID))
		})
		return err
	}, concurrency.Concurrency(20))
}
