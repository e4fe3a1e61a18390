package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	queueProducers    = 50
	queueMessageBytes = 128
	// queueBacklog is how many messages may be unacknowledged. It keeps the producers from outrunning the consumers.
	queueBacklog = 2000
	queueWarmUp  = 2 * time.Second
)

// queueRow is a number of consumers, and the time that each spends on a message.
type queueRow struct {
	name      string
	consumers int
	work      time.Duration
}

var queueRows = []queueRow{
	{"5", 5, 20 * time.Millisecond},
	{"50", 50, 20 * time.Millisecond},
	{"500", 500, 20 * time.Millisecond},
	{"no-work", 50, 0},
}

// queueSystem is a running cluster, and one way to use its queues.
type queueSystem struct {
	name  string
	nodes nodes
	// create prepares a queue, and remove frees its resources. Both are nil if queues need no preparation.
	create, remove func(ctx context.Context, queue string) error
	// connect returns a client with its own connections. Clients with consecutive numbers begin at different nodes.
	connect func(ctx context.Context, queue string, number int) (queueClient, error)
}

// queueClient makes one request at a time. A push and an ack return once they are durable.
type queueClient interface {
	push(ctx context.Context, value []byte) error
	pop(ctx context.Context) (ack func(context.Context) error, err error)
	close() error
}

// runQueue compares a queue of separate producers and consumers with a work queue of NATS JetStream.
func runQueue(ctx context.Context, o options) (err error) {
	peer, err := startNATS(ctx, o, filepath.Join(o.dir, "nats"))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, peer.nodes.kill()) }()

	c, err := startContender(ctx, o, kvdName, o.shards, false /* etcdAPI */)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.close(o)) }()
	if err := pause(ctx, startupTime); err != nil {
		return err
	}

	k := c.sys.(*kvd)
	systems := []queueSystem{
		peer,
		{name: "kvd, Go", nodes: k.nodes(), connect: k.connectQueue},
		{name: "kvd, HTTP", nodes: k.nodes(), connect: k.connectHTTPQueue},
	}
	table := markdownTable{{"consumers", "work", "system", "messages/s", "ratio", "range", "server CPU µs/message"}}
	for _, row := range queueRows {
		if len(o.onlyRows) > 0 && !slices.Contains(o.onlyRows, row.name) {
			continue
		}
		lines, err := row.compare(ctx, o, systems)
		if err != nil {
			return err
		}
		table = append(table, lines...)
	}
	fmt.Print(table.compact())
	return nil
}

// compare interleaves the rounds of the systems, and returns a line for each. Ratios refer to the first system.
func (r queueRow) compare(ctx context.Context, o options, systems []queueSystem) (lines [][]string, err error) {
	duration := 8 * time.Second
	if o.quick {
		duration = 3 * time.Second
	}

	samples := make([][]sample, len(systems))
	for round := range cmp.Or(o.rounds, 3) {
		for i, sys := range systems {
			s, err := r.measure(ctx, sys, fmt.Sprintf("q-%s-%d-%d", r.name, round, i), cmp.Or(o.duration, duration))
			if err != nil {
				return nil, fmt.Errorf("%s with %d consumers: %w", sys.name, r.consumers, err)
			}
			o.printProgress("%s, %d consumers, %v of work: %.0f messages/s\n", sys.name, r.consumers, r.work, s.OpsPerSecond)
			samples[i] = append(samples[i], s)
		}
	}

	for i, sys := range systems {
		ratio := ratioOf(samples[i], samples[0], throughput)
		lines = append(lines, []string{
			fmt.Sprint(r.consumers),
			fmt.Sprintf("%d ms", r.work.Milliseconds()),
			sys.name,
			formatNumber(medianBy(samples[i], throughput)),
			formatRatio(ratio.Median),
			formatRatio(ratio.Min) + "–" + formatRatio(ratio.Max),
			formatNumber(medianBy(samples[i], serverCPU)),
		})
	}
	return lines, nil
}

// measure counts the acks in a new queue, after a warm-up in which the backlog builds up. No request may fail.
func (r queueRow) measure(ctx context.Context, sys queueSystem, queue string, duration time.Duration) (s sample, err error) {
	if sys.create != nil {
		if err := sys.create(ctx, queue); err != nil {
			return s, err
		}
		defer func() { err = errors.Join(err, sys.remove(ctx, queue)) }()
	}
	var clients []queueClient
	defer func() {
		for _, c := range clients {
			err = errors.Join(err, c.close())
		}
	}()
	for i := range queueProducers + r.consumers {
		c, err := sys.connect(ctx, queue, i)
		if err != nil {
			return s, err
		}
		clients = append(clients, c)
	}

	load := &queueLoad{work: r.work, backlog: make(chan struct{}, queueBacklog)}
	running, stop := context.WithCancel(ctx)
	group, running := errgroup.WithContext(running)
	for i, c := range clients {
		step := load.consume
		if i < queueProducers {
			step = load.produce
		}
		group.Go(func() error { return repeatUntilDone(running, func() error { return step(running, c) }) })
	}

	s, err = load.observe(running, sys.nodes, duration)
	stop()
	return s, cmp.Or(group.Wait(), err)
}

// repeatUntilDone returns the first error that the end of ctx has not caused.
func repeatUntilDone(ctx context.Context, step func() error) error {
	for ctx.Err() == nil {
		if err := step(); err != nil && ctx.Err() == nil {
			return err
		}
	}
	return nil
}

// queueLoad is the state that the producers and consumers of a measurement share.
type queueLoad struct {
	work    time.Duration
	backlog chan struct{} // an element for each unacknowledged message
	acked   atomic.Int64
}

func (l *queueLoad) produce(ctx context.Context, c queueClient) error {
	select {
	case l.backlog <- struct{}{}:
		return c.push(ctx, make([]byte, queueMessageBytes))
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (l *queueLoad) consume(ctx context.Context, c queueClient) error {
	ack, err := c.pop(ctx)
	if err != nil {
		return err
	}
	time.Sleep(l.work)
	if err := ack(ctx); err != nil {
		return err
	}

	l.acked.Add(1)
	select {
	case <-l.backlog:
		return nil
	default:
		return errors.New("more messages were acknowledged than pushed")
	}
}

func (l *queueLoad) observe(ctx context.Context, servers nodes, duration time.Duration) (s sample, err error) {
	if err := pause(ctx, queueWarmUp); err != nil {
		return s, err
	}

	before := l.acked.Load()
	window, err := servers.observeCPU(func() error { return pause(ctx, duration) })
	acked := float64(l.acked.Load() - before)
	s.OpsPerSecond = acked / window.elapsed.Seconds()
	s.ServerCPU = float64(window.used.Microseconds()) / max(acked, 1)
	return s, err
}
