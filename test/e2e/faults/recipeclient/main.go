// Recipeclient runs workload.Recipes in a process of its own, so that it can use the client library of another release.
// Its arguments are ADDRESS=PROXY: the address of a node, and the address to dial instead.
//
// After the first byte on standard input, there are no faults, and each client must be served. After the end of
// standard input, the program waits until each client was served, and checks the results. It prints all errors, and
// then ends with status 1.
//
// TestRollingUpgrade runs the copy in release.Previous, so keep the arguments and the use of standard input.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// checkLimit is how long the final wait and the checks may take. It equals cluster.WaitTimeout.
const checkLimit = 5 * time.Minute

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
}

func run(nodes []string) error {
	var clients []*client.Client
	var errs []error
	connect := func(cfg client.Config) *client.Client {
		dials := map[string]string{}
		for _, node := range nodes {
			addr, proxy, _ := strings.Cut(node, "=")
			cfg.Endpoints, dials[addr] = append(cfg.Endpoints, addr), proxy
		}
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", dials[addr])
		}

		cl, err := client.New(cfg)
		if err != nil {
			panic(err) // the configuration is fixed, and valid
		}
		clients = append(clients, cl)
		return cl
	}

	recorder, start := history.NewRecorder(), time.Now()
	recorder.Disturbed = history.Service | history.DiskSpace
	work := workload.Recipes{Recorder: recorder, Seed: uint64(os.Getpid()), Connect: connect}
	work.Start(context.Background())

	_, err := os.Stdin.Read(make([]byte, 1))
	quiet := time.Since(start)
	errs = append(errs, err)
	_, err = io.Copy(io.Discard, os.Stdin)
	errs = append(errs, err)

	for end := time.Now().Add(checkLimit); recorder.CheckCalls(quiet) != nil && time.Now().Before(end); {
		time.Sleep(100 * time.Millisecond) // some clients still wait for a lock
	}
	work.Stop()

	ctx, cancel := context.WithTimeout(context.Background(), checkLimit)
	defer cancel()
	errs = append(errs, work.Check(ctx, connect(client.Config{})), recorder.CheckCalls(quiet))
	for _, cl := range clients {
		errs = append(errs, cl.Close())
	}
	fmt.Println(&work)
	return errors.Join(errs...)
}
