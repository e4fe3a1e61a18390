// Command zookeeper compares three kvd nodes with three ZooKeeper servers on this machine, and prints a Markdown table.
// "make bench-zookeeper" runs it.
//
// Both systems run the whole time, with default settings and fsync. After a warm-up under all workloads, each round measures
// each workload on one system and then on the other. The system that goes first alternates.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"regexp"
	"slices"
	"syscall"
	"time"
)

type options struct {
	kvd, classPath, dir string
	port, rounds        int
	duration, warmUp    time.Duration
	only                *regexp.Regexp
}

func main() {
	o := options{only: regexp.MustCompile("")}
	flag.StringVar(&o.kvd, "kvd", "bin/kvd", "`path` of kvd")
	flag.StringVar(&o.classPath, "classpath", "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-nop.jar", "class `path` of ZooKeeper")
	flag.StringVar(&o.dir, "dir", "bin", "`directory` on the disk to measure; data goes below it and is removed")
	flag.IntVar(&o.port, "port", 21800, "first of 24 loopback `port`s")
	flag.IntVar(&o.rounds, "rounds", 3, "`number` of measurements of each workload on each system")
	flag.DurationVar(&o.duration, "duration", 1200*time.Millisecond, "length of one measurement")
	flag.DurationVar(&o.warmUp, "warm-up", 90*time.Second, "length of ZooKeeper's warm-up; kvd has no JIT compiler, and gets a sixth of it")
	flag.Func("only", "run only the workloads that match this `regexp`", func(pattern string) (err error) {
		o.only, err = regexp.Compile(pattern)
		return err
	})
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, o)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "zookeeper:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) (err error) {
	selected := slices.DeleteFunc(slices.Clone(workloads), func(w workload) bool { return !o.only.MatchString(w.name) })
	if len(selected) == 0 {
		return fmt.Errorf("no workload matches --only %q", o.only)
	}
	if o.rounds < 1 || o.duration <= 0 {
		return errors.New("--rounds and --duration must be positive")
	}

	dir, err := makeDataDir(o.dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	zooKeeper, err := startEnsemble(ctx, "ZooKeeper", dir, o.port, o.zooKeeperCommand)
	if err != nil {
		return err
	}
	defer zooKeeper.close()
	kvd, err := startEnsemble(ctx, "kvd", dir, o.port+ensembleSize*portsPerServer, o.kvdCommand)
	if err != nil {
		return err
	}
	defer kvd.close()

	if err := errors.Join(warmUp(ctx, kvd, selected, o.warmUp/6), warmUp(ctx, zooKeeper, selected, o.warmUp)); err != nil {
		return err
	}

	systems := [2]*ensemble{zooKeeper, kvd}
	rows := make([]row, len(selected))
	for round := range o.rounds {
		for i, w := range selected {
			rows[i].name = w.name
			for turn := range systems {
				system := (round + turn) % len(systems)
				m, err := measure(ctx, systems[system], w, o.duration)
				if err != nil {
					return err
				}
				fmt.Fprintf(os.Stderr, "round %d, %s, %s: %.0f/s, %d errors\n", round+1, w.name, systems[system].name, m.rate, m.errors)
				rows[i].samples[system] = append(rows[i].samples[system], m)
			}
		}
	}
	return printTable(os.Stdout, rows)
}

// warmUp creates the znodes of the workloads, and runs each workload twice. The second pass lets the JVM recompile the code that
// later workloads have deoptimized.
func warmUp(ctx context.Context, e *ensemble, selected []workload, total time.Duration) error {
	fmt.Fprintf(os.Stderr, "warming up %s for %v\n", e.name, total)
	if err := createZnodes(ctx, e); err != nil {
		return fmt.Errorf("create the znodes in %s: %w", e.name, err)
	}
	passes := slices.Repeat(selected, 2)
	for _, w := range passes {
		if _, err := measure(ctx, e, w, total/time.Duration(len(passes))); err != nil {
			return err
		}
	}
	return nil
}
