package main

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"
)

// options are the command-line flags.
type options struct {
	runTime      time.Duration
	servers      int
	workers      int
	pause        time.Duration
	killInterval time.Duration
	seed         uint64
	tls          bool
	kvd          string
	apiserver    string
	dir          string
}

// kvctl returns the path of kvctl.
func (o options) kvctl() string { return filepath.Join(filepath.Dir(o.kvd), "kvctl") }

func main() {
	var o options
	flag.DurationVar(&o.runTime, "for", time.Hour, "how long to run; the servers compare their caches every 5 minutes")
	flag.IntVar(&o.servers, "servers", 2, "number of kube-apiservers")
	flag.IntVar(&o.workers, "workers", 4, "number of workers that create, update and delete objects")
	flag.DurationVar(&o.pause, "pause", 0, "how long a worker pauses between two rounds, to leave time for other work on the machine")
	flag.DurationVar(&o.killInterval, "kill-every", 15*time.Second, "mean time between two kills of a leader; 0: none")
	flag.Uint64Var(&o.seed, "seed", rand.Uint64(), "seed of the faults")
	flag.BoolVar(&o.tls, "tls", true, "use TLS between the nodes, and between them and the kube-apiservers")
	flag.StringVar(&o.kvd, "kvd", "", "path of kvd, with kvctl in the same folder (default: built from the source tree)")
	flag.StringVar(&o.apiserver, "kube-apiserver", "", "path of kube-apiserver (default: built from its module)")
	flag.StringVar(&o.dir, "dir", "", "folder for data and logs, which is kept (default: a temporary one, removed after a run without failures)")
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "kubernetes:", err)
		stop()
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) error {
	temporary := o.dir == ""
	if temporary {
		dir, err := os.MkdirTemp("", "kvd-kubernetes-")
		if err != nil {
			return err
		}
		o.dir = dir
	}

	var err error
	o.dir, err = filepath.Abs(o.dir)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(o.dir, 0o700); err != nil {
		return err
	}

	fmt.Printf("seed %d, logs in %s\n", o.seed, o.dir)
	if err := build(ctx, &o); err != nil {
		return err
	}
	err = runChecks(ctx, o)
	if err == nil && temporary {
		return os.RemoveAll(o.dir)
	}
	return err
}

// runChecks starts the cluster and the servers, runs the workers while leaders are killed, and returns what failed.
func runChecks(ctx context.Context, o options) error {
	nodes, err := startCluster(ctx, o)
	if err != nil {
		return err
	}
	defer nodes.close()
	servers, err := startServers(ctx, o, nodes)
	defer servers.close()
	if err != nil {
		return err
	}
	fmt.Printf("%d kube-apiservers are ready on 3 nodes of kvd\n", o.servers)

	r := newReport(o, servers)
	w, err := newWatcher(ctx, servers, r)
	if err != nil {
		return err
	}

	workCtx, stopWorking := context.WithTimeout(ctx, o.runTime)
	defer stopWorking()
	// The faults must end before the last check of the watcher, which needs all nodes.
	r.start(workCtx, func(ctx context.Context) { killLeaders(ctx, nodes, o, r) })
	for i := range o.workers {
		r.start(workCtx, newWorker(i, o.pause, servers, r).run)
	}
	r.start(workCtx, func(ctx context.Context) { readPages(ctx, servers, r) })
	r.start(workCtx, r.printEachMinute)
	r.start(workCtx, func(ctx context.Context) { servers.watchExits(ctx, r) })
	r.wait()
	if ctx.Err() != nil {
		return ctx.Err()
	}

	if err := nodes.startAll(ctx); err != nil {
		return err
	}
	w.compareWithList(ctx)
	servers.countCacheChecks(ctx, r)
	return r.result()
}
