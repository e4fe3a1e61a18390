package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

const (
	// In the CPU model, a message costs the same whatever it requests, and so does a new connection.
	modelMessageCost = 20 * time.Millisecond
	// modelCapacity is the cluster's peak in gets per second. The busiest of three nodes leads two of the four shards.
	modelCapacity = 2 * int(time.Second/modelMessageCost)
)

// modelCPU is the CPU of a small node. It processes the input of all clients in order, even if the sender has given up.
type modelCPU struct {
	mu        sync.Mutex
	busyUntil time.Time
}

// schedule queues work, and returns the time until it is done.
func (c *modelCPU) schedule(cost time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	wait := max(time.Until(c.busyUntil), 0) + cost
	c.busyUntil = time.Now().Add(wait)
	return wait
}

// modelConn delivers a client's writes once the node's CPU has processed them.
type modelConn struct {
	net.Conn
	cpu       *modelCPU
	messages  *atomic.Int64
	delivered chan struct{} // closed after the previous write; nil before the first one
}

func (c *modelConn) Write(b []byte) (int, error) {
	const frameHeaderBytes, dataFrame = 9, 0
	messages := 0
	if c.delivered == nil {
		messages++
	}
	for rest := b; len(rest) >= frameHeaderBytes; {
		size := int(rest[0])<<16 | int(rest[1])<<8 | int(rest[2])
		if rest[3] == dataFrame && size > 0 {
			messages++
		}
		rest = rest[min(frameHeaderBytes+size, len(rest)):]
	}
	c.messages.Add(int64(messages))

	data := slices.Clone(b)
	previous := c.delivered
	done := make(chan struct{})
	c.delivered = done
	time.AfterFunc(c.cpu.schedule(time.Duration(messages)*modelMessageCost), func() {
		if previous != nil {
			<-previous
		}
		_, _ = c.Conn.Write(data)
		close(done)
	})
	return len(b), nil
}

// modelFleet is a set of separate clients, each with one get at a time, on nodes with a modelCPU.
type modelFleet struct {
	*Cluster
	cpus     map[string]*modelCPU // by client address
	interval atomic.Int64         // mean time between the starts of a client's gets, in nanoseconds

	completed, slow, failed, messages atomic.Int64
}

// withModelFleet runs a test once all clients are connected and have begun to send a get per second.
func withModelFleet(t *testing.T, clients int, test func(*testing.T, *modelFleet)) {
	synctest.Test(t, func(t *testing.T) {
		f := &modelFleet{Cluster: Start(t, Config{Shards: 4, Latency: 250 * time.Microsecond}), cpus: map[string]*modelCPU{}}
		defer f.Close()
		f.WaitReady(time.Minute, f.Names()...)
		var endpoints []string
		for _, name := range f.Names() {
			addr := net.JoinHostPort(name, ClientPort)
			endpoints = append(endpoints, addr)
			f.cpus[addr] = new(modelCPU)
		}

		var running sync.WaitGroup
		defer running.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		f.interval.Store(int64(4 * time.Second * time.Duration(clients) / time.Duration(modelCapacity)))
		for i := range clients {
			cl, err := client.New(client.Config{Endpoints: endpoints, Dial: f.dialer(fmt.Sprint("app", i))})
			if err != nil {
				t.Fatal(err)
			}
			running.Go(func() { f.sendGets(ctx, cl) })
			time.Sleep(200 * time.Millisecond)
		}
		time.Sleep(10 * time.Second)
		f.interval.Store(int64(time.Second))
		test(t, f)
	})
}

func (f *modelFleet) dialer(host string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := f.Net.Host(host).Dial(ctx, addr)
		if err != nil {
			return nil, err
		}
		return &modelConn{Conn: conn, cpu: f.cpus[addr], messages: &f.messages}, nil
	}
}

func (f *modelFleet) sendGets(ctx context.Context, cl *client.Client) {
	defer cl.Close()
	for ctx.Err() == nil {
		began := time.Now()
		if _, err := cl.GetWithInfo(ctx, fmt.Sprint(rand.N(9999))); err != nil {
			f.failed.Add(1)
		} else {
			f.completed.Add(1)
		}
		if time.Since(began) > time.Second {
			f.slow.Add(1)
		}
		interval := time.Duration(f.interval.Load())
		time.Sleep(interval/2 + rand.N(interval) - time.Since(began))
	}
}

// measure resets the counters, waits, and returns the completed gets and the messages per second.
func (f *modelFleet) measure(period time.Duration) (gets, messages float64) {
	for _, counter := range []*atomic.Int64{&f.completed, &f.slow, &f.failed, &f.messages} {
		counter.Store(0)
	}
	time.Sleep(period)
	gets = float64(f.completed.Load()) / period.Seconds()
	messages = float64(f.messages.Load()) / period.Seconds()
	f.t.Logf("for %v: %.1f gets/s, %.1f messages/s, %d slow, %d failed", period, gets, messages, f.slow.Load(), f.failed.Load())
	return gets, messages
}

// A cluster at 75% load recovers within 10 s of a 2 s stall.
func TestRecoveryFromStall(t *testing.T) {
	withModelFleet(t, modelCapacity*3/4, func(t *testing.T, f *modelFleet) {
		time.Sleep(5 * time.Second)
		before, _ := f.measure(5 * time.Second)

		for _, cpu := range f.cpus {
			cpu.schedule(2 * time.Second)
		}
		f.measure(12 * time.Second)
		if failed := f.failed.Load(); failed > 0 {
			t.Errorf("%d gets failed, want none", failed)
		}

		if after, _ := f.measure(5 * time.Second); after < 0.85*before {
			t.Errorf("got %.0f gets/s 10 s after the stall, want at least 85%% of %.0f", after, before)
		}
	})
}

// At twice its capacity, a cluster still completes 80% of its peak.
func TestTwiceTheCapacity(t *testing.T) {
	withModelFleet(t, 2*modelCapacity, func(t *testing.T, f *modelFleet) {
		f.measure(40 * time.Second) // the clients have to learn the latency first
		if gets, _ := f.measure(20 * time.Second); gets < 0.8*float64(modelCapacity) {
			t.Errorf("got %.0f gets/s, want at least 80%% of %d", gets, modelCapacity)
		}
	})
}

// A client that waits for a quorum backs off its retries and map refreshes.
func TestBackoffWithoutQuorum(t *testing.T) {
	withModelFleet(t, 1, func(t *testing.T, f *modelFleet) {
		f.Crash("n1")
		f.Crash("n2")
		time.Sleep(5 * time.Second)
		if _, messages := f.measure(30 * time.Second); messages > 3 {
			t.Errorf("the client sent %.1f messages/s, want at most 3", messages)
		}
	})
}
