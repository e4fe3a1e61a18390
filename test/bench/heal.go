package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// healBytes is the size of the cluster's values when a node loses its disk or joins.
	healBytes     = 1 << 30
	healValueSize = 1 << 10
	// Puts are measured for healthyPutTime before the first fault. A node may take up to healWait to copy its data.
	healthyPutTime = 20 * time.Second
	healWait       = 5 * time.Minute
	// healStableTime is how long the cluster must be without new work for the node.
	healStableTime = 2 * time.Second
)

// runHeal measures how long a node needs to copy its data, and the latency of puts during that time.
func runHeal(ctx context.Context, o options) error {
	t := markdownTable{{"", "whole after", "data copied", "p50", "p99", "longest", "errors"}}
	if o.quick {
		o.keys = healBytes / healValueSize / 8
	} else {
		o.keys = healBytes / healValueSize
	}
	dir := filepath.Join(o.dir, "heal")
	k, err := newKvd(o, dir, o.shards)
	if err != nil {
		return err
	}
	lines, err := measureHealSteps(ctx, o, k)
	if err := errors.Join(err, k.nodes().kill(), o.removeUnlessKept(dir)); err != nil {
		return err
	}
	fmt.Printf("\n%d MiB in values of %d bytes; %d puts/s, latency from when each was due\n\n", o.keys*healValueSize>>20, healValueSize, pacedRate)
	return append(t, lines...).print(os.Stdout)
}

func measureHealSteps(ctx context.Context, o options, k *kvd) (lines markdownTable, err error) {
	if err := launch(ctx, k, time.Second); err != nil {
		return nil, err
	}
	t, err := k.connectTarget(false)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	data := bench.Config{Prefix: "heal/", Keys: int(o.keys), KeySize: loadKeySize, ValueSize: healValueSize}
	res, err := bench.Run(ctx, t, loadEachOnce(data))
	if err != nil {
		return nil, err
	}
	o.printProgress("  loaded in %.0f s, %d errors\n", res.Seconds, res.Errors)
	if _, err := waitIdle(ctx, k); err != nil {
		return nil, err
	}

	data.Operation = bench.Put
	data.Clients = pacedClients
	data.Rate = pacedRate
	// putUntil measures puts until the function `do` returns how long a node took, and how much data it copied.
	putUntil := func(label string, do func(context.Context) (string, string, error)) error {
		putCtx, stop := context.WithCancel(ctx)
		defer stop()
		doErr := make(chan error, 1)
		var elapsed, copied string
		go func() {
			var err error
			elapsed, copied, err = do(ctx)
			doErr <- err
			stop()
		}()

		res, err := bench.Run(putCtx, t, data)
		if err := errors.Join(err, <-doErr, ctx.Err()); err != nil {
			return fmt.Errorf("%s: %w", label, err)
		}

		line := []string{
			label, elapsed, copied, formatLatency(res.Latency.P50), formatLatency(res.Latency.P99), formatLatency(res.Latency.Max),
			fmt.Sprint(res.Errors),
		}
		o.printProgress("  %v %v\n", line, res.ErrorSamples)
		lines = append(lines, line)
		return nil
	}

	err = putUntil("as usual", func(ctx context.Context) (string, string, error) { return "", "", pause(ctx, healthyPutTime) })
	if err != nil {
		return nil, err
	}

	last := k.processes[clusterSize-1]
	if err := errors.Join(last.stop(), os.RemoveAll(last.dataDir)); err != nil {
		return nil, err
	}
	err = putUntil("a node has lost its disk", func(ctx context.Context) (string, string, error) { return k.measureHealing(ctx, last, last.start) })
	if err != nil {
		return nil, err
	}

	if err := pause(ctx, healthyPutTime); err != nil {
		return nil, err
	}
	return lines, putUntil("a fourth node joins", func(ctx context.Context) (string, string, error) {
		added, err := k.addNode(o)
		if err != nil {
			return "", "", err
		}
		return k.measureHealing(ctx, added, added.start)
	})
}

// measureHealing starts a node. It returns how long the node takes until it has all replicas that it should have, and
// their size.
func (k *kvd) measureHealing(ctx context.Context, n *node, start func() error) (elapsed, copied string, err error) {
	c, err := client.New(client.Config{Endpoints: k.endpoints})
	if err != nil {
		return "", "", err
	}
	defer func() { err = errors.Join(err, c.Close()) }()

	began := time.Now()
	if err := start(); err != nil {
		return "", "", err
	}

	ctx, cancel := context.WithTimeout(ctx, healWait)
	defer cancel()
	var completeSince time.Time // when the node had all of its replicas. It may be assigned more.
	err = k.nodes().waitFor(ctx, n.name, func(ctx context.Context) error {
		missing := readyz(ctx, k.httpAddrs[slices.Index(k.names, n.name)])
		if missing == nil {
			copied, missing = healedSize(ctx, c, n.name)
		}

		switch {
		case missing != nil:
			completeSince = time.Time{}
			return missing
		case completeSince.IsZero():
			completeSince = time.Now()
		}
		if time.Since(completeSince) < healStableTime {
			return errors.New("the node has its replicas, but may get more")
		}
		return nil
	})
	return completeSince.Sub(began).Round(100 * time.Millisecond).String(), copied, err
}

// healedSize returns the size of a node's data, or an error if the node does not have all of its data yet.
func healedSize(ctx context.Context, c *client.Client, node string) (size string, err error) {
	m, err := c.Admin().Members(ctx)
	if err != nil {
		return "", err
	}
	if len(m.Open) > 0 {
		return "", fmt.Errorf("%d changes are open, the first: %+v", len(m.Open), m.Open[0])
	}
	i := slices.IndexFunc(m.Nodes, func(n client.Member) bool { return n.ID == node })
	if i < 0 || m.Nodes[i].State != "in" || m.Nodes[i].Replicas < 2 { // one of them is the replica of the cluster map
		return "", fmt.Errorf("%s is not in: %+v", node, m.Nodes)
	}
	return formatMiB(int64(m.Nodes[i].Bytes)), nil
}
