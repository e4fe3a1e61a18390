// Shop is the service that docs/using/tutorial.md builds. Each other file is one step, and adds a command.
package main

import (
	"context"
	"errors"
	"flag"
	"io"
	"log"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"

	"github.com/kvd-io/kvd/client"
)

// shop is one instance of the service.
type shop struct {
	name    string
	kv      *client.Client
	log     *log.Logger
	carrier atomic.Value // a string; see watchConfig
}

var commands = map[string]func(context.Context, *shop) error{}

func main() {
	endpoint := flag.String("endpoint", "127.0.0.1:7400", "client address of a node")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, *endpoint, flag.Args(), os.Stdout); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, endpoint string, args []string, out io.Writer) error {
	if len(args) != 2 || commands[args[0]] == nil {
		return errors.New("usage: shop COMMAND NAME")
	}
	kv, err := client.New(client.Config{Endpoints: []string{endpoint}})
	if err != nil {
		return err
	}
	defer func() { _ = kv.Close() }()

	err = commands[args[0]](ctx, &shop{name: args[1], kv: kv, log: log.New(out, "", 0)})
	if errors.Is(ctx.Err(), context.Canceled) {
		return nil // Ctrl-C is the normal way to stop
	}
	return err
}
