package sim

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// consumeFunc pops and acknowledges one message.
type consumeFunc func(ctx context.Context) error

func goConsumer(t *testing.T, c *Cluster, host string) consumeFunc {
	s := openSession(t, c.Connect(host, client.Config{}))
	q := s.Queue("jobs")
	context.AfterFunc(t.Context(), func() { _ = s.Close(context.Background()) })
	return func(ctx context.Context) error {
		m, err := q.Pop(ctx)
		if err != nil {
			return err
		}
		return q.Ack(ctx, m.ID)
	}
}

func httpConsumer(_ *testing.T, c *Cluster, host string) consumeFunc {
	httpClient := c.HTTPClient(host)
	send := func(ctx context.Context, method, path string) (id string, err error) {
		req, err := http.NewRequestWithContext(ctx, method, "http://n1:"+HTTPPort+"/v1/queues/jobs/"+path, nil)
		if err != nil {
			return "", err
		}
		resp, err := httpClient.Do(req)
		if err != nil {
			return "", err
		}
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			return "", fmt.Errorf("%s %s: %s", method, path, resp.Status)
		}

		var m struct {
			ID string `json:"id"`
		}
		err = json.NewDecoder(resp.Body).Decode(&m)
		return m.ID, err
	}

	return func(ctx context.Context) error {
		id, err := send(ctx, http.MethodPost, "pop?wait=4m")
		if err == nil {
			_, err = send(ctx, http.MethodDelete, id)
		}
		return err
	}
}

// startConsumers starts separate consumers that work for 20 ms per message. It returns the number of completed messages.
func startConsumers(t *testing.T, c *Cluster, n int, newConsumer func(*testing.T, *Cluster, string) consumeFunc) (done *atomic.Int64, stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	done = new(atomic.Int64)
	var running sync.WaitGroup
	for i := range n {
		time.Sleep(time.Millisecond) // they do not all connect at the same instant
		consume := newConsumer(t, c, fmt.Sprint("consumer", i))
		running.Go(func() {
			for ; ; time.Sleep(20 * time.Millisecond) {
				if err := consume(ctx); err != nil {
					if ctx.Err() == nil {
						t.Error(err)
					}
					return
				}
				done.Add(1)
			}
		})
	}
	return done, func() {
		cancel()
		running.Wait()
	}
}

func awaitCompleted(t *testing.T, done *atomic.Int64, want int) {
	t.Helper()
	for began := time.Now(); done.Load() < int64(want); time.Sleep(time.Millisecond) {
		if time.Since(began) > 20*time.Second {
			t.Fatalf("%d of %d messages were completed", done.Load(), want)
		}
	}
}

// requestCount returns the number of requests with a method that the node has served. An empty method selects all.
func requestCount(c *Cluster, method string) (count uint64) {
	for _, family := range c.gather("n1") {
		for _, m := range family.GetMetric() {
			for _, label := range m.GetLabel() {
				selected := label.GetName() == "method" && (method == "" || label.GetValue() == method)
				if family.GetName() == "kvd_request_duration_seconds" && selected {
					count += m.GetHistogram().GetSampleCount()
				}
			}
		}
	}
	return count
}

// TestQueueCostPerMessage: a message takes three log commands and a constant number of requests, however many separate
// consumers there are, and whether they wait or work off a backlog. It leaves no key or lease behind.
func TestQueueCostPerMessage(t *testing.T) {
	for name, newConsumer := range map[string]func(*testing.T, *Cluster, string) consumeFunc{"go": goConsumer, "http": httpConsumer} {
		for _, consumers := range []int{5, 50, 500} {
			t.Run(fmt.Sprint(name, "/", consumers), func(t *testing.T) {
				cfg := Config{Nodes: 1, Shards: 1, Latency: 500 * time.Microsecond, SyncDelay: 2 * time.Millisecond}
				withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
					s := openSession(t, cl)
					defer s.Close(t.Context())
					done, stop := startConsumers(t, c, consumers, newConsumer)
					defer stop()
					time.Sleep(2 * time.Second)

					measure := func(phase string, rounds, messages int) {
						commands, takes := c.Metric("n1", "kvd_fsm_commands_total", "1"), requestCount(c, "Queue.Take")
						for range rounds {
							want := int(done.Load()) + messages
							var producers sync.WaitGroup
							for range messages {
								producers.Go(func() { noError(t, s.Queue("jobs").Push(t.Context(), nil)) })
							}
							producers.Wait()
							awaitCompleted(t, done, want)
							time.Sleep(50 * time.Millisecond)
						}

						total := float64(rounds * messages)
						commandsEach := (c.Metric("n1", "kvd_fsm_commands_total", "1") - commands) / total
						takesEach := float64(requestCount(c, "Queue.Take")-takes) / total
						t.Logf("%s: %.2f commands and %.2f take requests per message", phase, commandsEach, takesEach)
						if commandsEach > 3.1 {
							t.Errorf("%s: got %.2f log commands per message, want 3", phase, commandsEach)
						}
						if takesEach < 1 || takesEach > 4 {
							t.Errorf("%s: got %.2f take requests per message, want 1 to 4", phase, takesEach)
						}
					}
					measure("single messages", 30, 1)
					measure("backlog", 1, 1000)

					left, err := cl.Count(t.Context(), client.Prefix(concurrency.QueuePrefix("jobs")))
					noError(t, err)
					leases, err := cl.Leases(t.Context())
					noError(t, err)
					if left.Count > 0 || len(leases) > 0 {
						t.Errorf("%d keys and %d leases outlive their acks", left.Count, len(leases))
					}
				})
			})
		}
	}
}

// TestWakeupIsNotLost: if the consumer that a message wakes never takes it, another one does.
func TestWakeupIsNotLost(t *testing.T) {
	withJobQueue(t, func(t *testing.T, _ *client.Client, q *concurrency.Queue) {
		var first sync.WaitGroup
		defer first.Wait()
		first.Go(func() { noError(t, q.Wait(t.Context())) })
		time.Sleep(5 * time.Second)

		time.AfterFunc(5*time.Second, func() { noError(t, q.Push(t.Context(), []byte("job"))) })
		popJob(t, q, "job")
	})
}

// TestTakeAfterLostResponse: a pop whose response is lost gets the message that it has taken, although the queue is now empty.
func TestTakeAfterLostResponse(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, Latency: 5 * time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		s := openSession(t, c.Connect("worker", client.Config{}))
		defer s.Close(t.Context())
		q := s.Queue("jobs", concurrency.Visibility(time.Hour))
		noError(t, q.Push(t.Context(), []byte("job")))

		var restart sync.WaitGroup
		defer restart.Wait()
		restart.Go(func() {
			time.Sleep(7 * time.Millisecond)
			c.Net.Block("n1", "worker")
			c.Crash("n1")
			c.Net.Heal()
			c.StartNode("n1")
		})
		m, err := q.TryPop(timeoutContext(t, time.Minute))
		if err != nil || m.Attempts != 1 {
			t.Errorf("got %+v and %v, want the first delivery", m, err)
		}
	})
}
