package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/kvd-io/kvd/client/concurrency"
)

// natsConfig makes a server sync every write, as kvd does.
const natsConfig = `server_name: %q
listen: %q
jetstream { store_dir: %q, sync_interval: always }
cluster { name: bench, listen: %q, routes: ["nats://%s"] }
`

// natsCluster has the client addresses of the NATS servers.
type natsCluster []string

// startNATS starts a JetStream cluster, and waits until it can create a replicated queue.
func startNATS(ctx context.Context, o options, dir string) (queueSystem, error) {
	addrs, err := o.ports.take(2 * o.nodes)
	if err := errors.Join(err, os.MkdirAll(dir, 0o700)); err != nil {
		return queueSystem{}, err
	}

	cluster, peers := natsCluster(addrs[:o.nodes]), addrs[o.nodes:]
	sys := queueSystem{name: "NATS", create: cluster.create, remove: cluster.remove, connect: cluster.connect}
	for i, name := range nodeNames("nats", o.nodes) {
		path := filepath.Join(dir, name)
		config := fmt.Sprintf(natsConfig, name, cluster[i], path, peers[i], strings.Join(peers, `", "nats://`))
		if err := os.WriteFile(path+".conf", []byte(config), 0o600); err != nil {
			return queueSystem{}, err
		}
		sys.nodes = append(sys.nodes, &node{name: name, binary: o.natsBinary, args: []string{"-c", path + ".conf"}, dataDir: path, logFile: path + ".log"})
	}

	if err := sys.nodes.start(); err != nil {
		return queueSystem{}, err
	}
	ready, cancel := context.WithTimeout(ctx, readyWait)
	defer cancel()
	if err := sys.nodes.waitFor(ready, sys.name, func(ctx context.Context) error { return cluster.create(ctx, "ready") }); err != nil {
		return queueSystem{}, errors.Join(err, sys.nodes.kill())
	}
	return sys, nil
}

func (c natsCluster) dial(number int) (jetstream.JetStream, error) {
	conn, err := nats.Connect(c[number%len(c)])
	if err != nil {
		return nil, err
	}
	return jetstream.New(conn)
}

// create adds a work queue stream and the consumer that all workers share. Both have a replica on each server.
func (c natsCluster) create(ctx context.Context, queue string) error {
	js, err := c.dial(0)
	if err != nil {
		return err
	}
	defer js.Conn().Close()

	stream, err := js.CreateOrUpdateStream(ctx, jetstream.StreamConfig{
		Name:      queue,
		Retention: jetstream.WorkQueuePolicy,
		Storage:   jetstream.FileStorage,
		Replicas:  len(c),
	})
	if err != nil {
		return err
	}
	_, err = stream.CreateOrUpdateConsumer(ctx, jetstream.ConsumerConfig{
		Durable:       queue,
		AckPolicy:     jetstream.AckExplicitPolicy,
		AckWait:       concurrency.DefaultVisibility,
		MaxAckPending: queueBacklog,
		MaxWaiting:    queueBacklog,
	})
	return err
}

// remove deletes a stream and its consumer, whose idle Raft groups would slow down later measurements.
func (c natsCluster) remove(ctx context.Context, queue string) error {
	js, err := c.dial(0)
	if err != nil {
		return err
	}
	defer js.Conn().Close()
	return js.DeleteStream(ctx, queue)
}

// natsQueue uses a work queue of JetStream.
type natsQueue struct {
	js       jetstream.JetStream
	consumer jetstream.Consumer
	subject  string
	messages jetstream.MessagesContext // nil before the first pop
}

func (c natsCluster) connect(ctx context.Context, queue string, number int) (queueClient, error) {
	js, err := c.dial(number)
	if err != nil {
		return nil, err
	}
	consumer, err := js.Consumer(ctx, queue, queue)
	if err != nil {
		js.Conn().Close()
		return nil, err
	}
	return &natsQueue{js: js, consumer: consumer, subject: queue}, nil
}

func (q *natsQueue) push(ctx context.Context, value []byte) error {
	_, err := q.js.Publish(ctx, q.subject, value)
	return err
}

// pop pulls one message, because a worker that prefetched would keep messages from idle workers. NATS recommends this iterator
// for work queues: unlike Consumer.Next, it does not subscribe again for each message.
func (q *natsQueue) pop(ctx context.Context) (ack func(context.Context) error, err error) {
	if q.messages == nil {
		q.messages, err = q.consumer.Messages(jetstream.PullMaxMessages(1))
		if err != nil {
			return nil, err
		}
	}

	m, err := q.messages.Next(jetstream.NextContext(ctx))
	if err != nil {
		return nil, err
	}
	return m.DoubleAck, nil
}

func (q *natsQueue) close() error {
	if q.messages != nil {
		q.messages.Stop()
	}
	q.js.Conn().Close()
	return nil
}
